-- relay: elect the worker that relays a database's outbox, and expire the records of deleted rows.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name; "" only reads the server time
-- ARGV[2] worker    string  id of the candidate worker
-- ARGV[3] deleted   string  up to 500 space-separated ids of messages whose rows were deleted
-- ARGV[4] resign    0 | 1   1 gives up leadership if this worker has it
-- Reply {now_ms, is_leader (0 or 1), {id, …}, is_durable (0 or 1), role_ms, fingerprint}
--   The ids are up to 500 messages stored over a minute ago whose rows are not known to be deleted.
--   is_durable   1 if the worker is the leader and the shard records changes for the database
--   role_ms      the time until another worker's role expires, or 0
--   fingerprint  for the leader, a text that changes with the shard's tokens and controls, or "" if it may have work
-- Invariants: one worker leads for three seconds at a time. A second leader would only duplicate work.
--@include init_shard
--@include format_int
--@include read
--@include expire_relayed
--@include has_database
--@include try_read
--@include count_unrecorded
local LEADER_TTL_MS, STALE_AFTER_MS, MAX_STALE_IDS = "3000", 60000, "500"
local MAX_CONTROLS = 250

local database, worker = ARGV[1], ARGV[2]
local deleted, resign = ARGV[3], ARGV[4]
local shard = init_shard(KEYS[1])

local function refuse(role_ms) return { shard.now_ms, 0, {}, 0, role_ms, "" } end

-- Cover everything that `changes`, `check_kept` and `read_controls` tell an idle relay. They report damaged keys.
local function get_fingerprint(is_durable)
  local meta = try_read("HMGET", shard.prefix .. ":meta", "swept " .. database, "tokens " .. database,
    "controls " .. database, "stopped", "topics")
  if not meta then return "" end
  local swept, checkpoint_tokens, mirror_tokens, stopped, paused_topics = unpack(meta)
  if not checkpoint_tokens then return "" end
  if try_read("LLEN", shard.prefix .. ":changes:" .. database) ~= 0 then return "" end
  local needs_sweep = is_durable and tonumber(swept or "") ~= count_unrecorded(shard)
  if needs_sweep then return "" end
  local layout = try_read("GET", shard.prefix .. ":layout")
  local parts = { layout or "", checkpoint_tokens, mirror_tokens or "", stopped or "", paused_topics or "" }
  for _, key in ipairs({ shard.prefix .. ":paused", shard.prefix .. ":rates" }) do
    local size = try_read("HLEN", key)
    if not size or size > MAX_CONTROLS then return "" end
    local cursor, controls = unpack(redis.call("HSCAN", key, "0", "COUNT", "500"))
    if cursor ~= "0" then return "" end
    parts[#parts + 1] = table.concat(controls, " ")
  end
  local text = table.concat(parts, "\n")
  return redis.sha1hex and redis.sha1hex(text) or text -- fakeredis has no sha1hex
end

if database == "" then return refuse(0) end
local leader_key, relayed = shard.prefix .. ":relay:" .. database, shard.prefix .. ":relayed:" .. database
local size, leader = read("ZCARD", relayed), read("GET", leader_key)
if leader and leader ~= worker then
  return refuse(math.min(redis.call("PTTL", leader_key), tonumber(LEADER_TTL_MS))) -- The clock may have jumped.
end
if resign == "1" then
  redis.call("DEL", leader_key)
  return refuse(0)
end
redis.call("SET", leader_key, worker, "PX", LEADER_TTL_MS)
local stale_ids = {}
if size > 0 then
  expire_relayed(shard, relayed, string.gmatch(deleted, "%S+"))
  stale_ids = redis.call("ZRANGE", relayed, format_int(STALE_AFTER_MS - shard.now_ms), "(0", "BYSCORE",
    "LIMIT", "0", MAX_STALE_IDS)
end
local is_durable = has_database(shard, database)
return { shard.now_ms, 1, stale_ids, is_durable and 1 or 0, 0, get_fingerprint(is_durable) }
