-- relay: elect the worker that relays a database's outbox, and expire the records of deleted rows.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name; "" only reads the server time
-- ARGV[2] worker    string  id of the candidate worker
-- ARGV[3] deleted   string  up to 500 space-separated ids of messages whose rows were deleted
-- ARGV[4] resign    0 | 1   1 gives up leadership if this worker has it
-- Reply {now_ms, is_leader (0 or 1), {id, …}, is_durable (0 or 1), lease_ms, fingerprint}
--   The ids are up to 500 messages stored over a minute ago whose rows are not known to be deleted.
--   is_durable   1 if the worker is the leader and the shard records changes for the database
--   lease_ms      the time until another worker's lease expires, or 0
--   fingerprint  for the leader, a text that changes with the shard's tokens and controls, or "" if it may have work
-- Invariants: one worker leads for three seconds at a time. A second leader would only duplicate work.
--@include init_shard
--@include format_int
--@include read
--@include expire_relayed
--@include has_database
--@include try_read
--@include count_unrecorded
local LEADER_TTL_MS = "3000"
local STALE_AFTER_MS = 60000
local MAX_STALE_IDS = "500"
local MAX_CONTROLS = 250
-- Makes the relay poll in full.
local NO_FINGERPRINT = ""

local database = ARGV[1]
local worker = ARGV[2]
local deleted = ARGV[3]
local should_resign = ARGV[4] == "1"
local shard = init_shard(KEYS[1])

local function not_leader_reply(lease_ms)
  local is_leader = 0
  local stale_ids = {}
  local is_durable = 0
  return { shard.now_ms, is_leader, stale_ids, is_durable, lease_ms, NO_FINGERPRINT }
end

-- Return a hash's fields and values as one text, or nil if it is damaged or too large to read at once.
local function read_small_hash(key)
  local size = try_read("HLEN", key)
  if not size or size > MAX_CONTROLS then return nil end
  local cursor, fields = unpack(redis.call("HSCAN", key, "0", "COUNT", "500"))
  if cursor ~= "0" then return nil end
  return table.concat(fields, " ")
end

-- Return a digest of everything that a full poll would learn from the scripts `changes`, `check_kept` and
-- `read_controls`. The relay skips its polls while the digest stays the same; see outbox/durable/idleness.py.
-- There is no fingerprint if the relay has work, or if a key is damaged, which those scripts then report.
-- The digest covers the controls (the stop, pauses and rate limits) and the tokens that the relay stores on the shard
-- to detect a loss: checkpoint tokens for messages, and mirror tokens for controls.
local function get_fingerprint(is_durable)
  local meta = try_read("HMGET", shard.prefix .. ":meta", "swept " .. database, "tokens " .. database,
    "controls " .. database, "stopped", "topics")
  if not meta then return NO_FINGERPRINT end
  local swept, checkpoint_tokens, mirror_tokens, stopped, paused_topics = unpack(meta)
  -- The relay has yet to check its kept rows against this shard, or the shard has lost its data.
  if not checkpoint_tokens then return NO_FINGERPRINT end
  -- The journal lists the changes that the relay has yet to apply to the database.
  local journal_length = try_read("LLEN", shard.prefix .. ":changes:" .. database)
  if journal_length ~= 0 then return NO_FINGERPRINT end
  -- Since the last sweep, messages have been removed without a journal entry, for example by a purge.
  local needs_sweep = is_durable and tonumber(swept or "") ~= count_unrecorded(shard)
  if needs_sweep then return NO_FINGERPRINT end

  local layout = try_read("GET", shard.prefix .. ":layout")
  local paused_groups = read_small_hash(shard.prefix .. ":paused")
  if not paused_groups then return NO_FINGERPRINT end
  local rates = read_small_hash(shard.prefix .. ":rates")
  if not rates then return NO_FINGERPRINT end
  local parts = { layout or "", checkpoint_tokens, mirror_tokens or "", stopped or "", paused_topics or "",
    paused_groups, rates }
  local text = table.concat(parts, "\n")
  -- fakeredis has no sha1hex.
  if not redis.sha1hex then return text end
  return redis.sha1hex(text)
end

if database == "" then return not_leader_reply(0) end
local leader_key = shard.prefix .. ":relay:" .. database
-- The ids of the outbox messages that have been stored, which keep a row from being stored twice; see _outbox.lua.
local relayed = shard.prefix .. ":relayed:" .. database
local relayed_count = read("ZCARD", relayed)
local leader = read("GET", leader_key)
if leader and leader ~= worker then
  -- The key's TTL can exceed a whole term if the clock has jumped back.
  local lease_ms = math.min(redis.call("PTTL", leader_key), tonumber(LEADER_TTL_MS))
  return not_leader_reply(lease_ms)
end
if should_resign then
  redis.call("DEL", leader_key)
  return not_leader_reply(0)
end
redis.call("SET", leader_key, worker, "PX", LEADER_TTL_MS)

local stale_ids = {}
if relayed_count > 0 then
  expire_relayed(shard, relayed, string.gmatch(deleted, "%S+"))
  -- Until its row is known to be deleted, an id's score is its negated storage time. Older ids are closer to 0.
  local stored_before_ms = shard.now_ms - STALE_AFTER_MS
  stale_ids = redis.call("ZRANGE", relayed, format_int(-stored_before_ms), "(0", "BYSCORE",
    "LIMIT", "0", MAX_STALE_IDS)
end
local is_durable = has_database(shard, database)
local is_leader = 1
local lease_ms = 0
return { shard.now_ms, is_leader, stale_ids, is_durable and 1 or 0, lease_ms, get_fingerprint(is_durable) }
