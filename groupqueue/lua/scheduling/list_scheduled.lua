-- list_scheduled: list scheduled messages, earliest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] from    integer  number of messages to skip
-- ARGV[2] limit   integer  1..500
-- Reply {total scheduled, {{id, due time in ms, data}, …}}
--   data  "M", tier, width (4 digits), group name length (4 digits), group and element; or "H" and the group
--         for a holding message, which waits inside its group
-- Invariants: read-only.
--@include open_shard
--@include format_int
local start = tonumber(ARGV[1])
local limit = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "scheduled", "scheduled:data", "scheduled:held" })
local prefix = shard.prefix

local function read_data(id)
  local holding_group = shard.size.holding > 0 and redis.call("HGET", prefix .. ":scheduled:held", id)
  if holding_group then return "H" .. holding_group end
  return redis.call("HGET", prefix .. ":scheduled:data", id) or ""
end

local entries = redis.call("ZRANGE", prefix .. ":scheduled", format_int(start),
  format_int(start + limit - 1), "WITHSCORES")
local rows = {}
for index = 1, #entries, 2 do
  local id = entries[index]
  local due = entries[index + 1]
  table.insert(rows, { id, due, read_data(id) })
end
return { shard.size.scheduled, rows }
