-- read_controls: read a shard's stop, pauses and rate limits, one page per call.
-- FLAGS allow-oom
-- KEYS[1] prefix        routing key of the shard
-- ARGV[1] marker        string   id of the sequence of calls, or ""; see advance_marker in durable/_kept.lua
-- ARGV[2] step          integer  number of this call in the sequence
-- ARGV[3] database      string   database name
-- ARGV[4] mirror_token  string   the saved mirror token, or ""
-- ARGV[5] cursor        string   "" at first
-- Reply {"ok", next cursor or "" at the end, {name, value, …}, now_ms, suffix for a new mirror token}
--   | {"missing"} if the shard lacks the token | {"lost"}
--   The names are "S" (stop), "N" (all paused topics), "P<group>" (pause) and "R<group>" (rate limit; the queue's
--   has no group).
-- Invariants: only the marker is written. Halts are left out.
--@include open_shard
--@include has_flag
--@include has_controls
--@include get_mirror_token_suffix
--@include advance_marker
local marker, step, database = ARGV[1], tonumber(ARGV[2]), ARGV[3]
local mirror_token, cursor = ARGV[4], ARGV[5]
local shard = open_shard(KEYS[1], { "paused", "rates", "meta" })
if marker ~= "" and not advance_marker(shard, marker, step) then return { "lost" } end
if not has_controls(shard, database, mirror_token) then return { "missing" } end

local items, suffix = {}, get_mirror_token_suffix(shard)
local function add(name, value)
  if value then items[#items + 1], items[#items + 2] = name, value end
end

if cursor == "" then
  add("S", has_flag(shard, "stopped") and redis.call("HGET", shard.prefix .. ":meta", "stopped"))
  add("N", has_flag(shard, "topics") and redis.call("HGET", shard.prefix .. ":meta", "topics"))
end
local kind, position = string.match(cursor == "" and "P0" or cursor, "^(%a)(%d+)$")
if kind == "P" then
  local page = redis.call("HSCAN", shard.prefix .. ":paused", position, "COUNT", "500")
  for index = 1, #page[2], 2 do
    -- A halted group's pause is on the second line.
    local group, record = page[2][index], string.match(page[2][index + 1], "[^\n]*$")
    add("P" .. group, group ~= "" and string.sub(record, 1, 6) == "paused" and record)
  end
  if page[1] ~= "0" then return { "ok", "P" .. page[1], items, shard.now_ms, suffix } end
  position = "0"
end
local page = redis.call("HSCAN", shard.prefix .. ":rates", position, "COUNT", "500")
for index = 1, #page[2], 2 do add("R" .. page[2][index], page[2][index + 1]) end
return { "ok", page[1] == "0" and "" or "R" .. page[1], items, shard.now_ms, suffix }
