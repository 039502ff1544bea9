-- list_scheduled: list scheduled messages, earliest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] from    integer  number of messages to skip
-- ARGV[2] limit   integer  1..500
-- Reply {total scheduled, {{id, due time in ms, data}, …}}
--   data  "M", tier, width (4 digits), group name length (4 digits), group and element; or "H" and the group
--         for a holding message
-- Invariants: read-only.
--@include open_shard
--@include format_int
local start, limit = tonumber(ARGV[1]), tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "scheduled", "scheduled:data", "scheduled:held" })
local prefix, rows = shard.prefix, {}
local entries = redis.call("ZRANGE", prefix .. ":scheduled", format_int(start),
  format_int(start + limit - 1), "WITHSCORES")
for index = 1, #entries, 2 do
  local id = entries[index]
  local group = shard.size.holding > 0 and redis.call("HGET", prefix .. ":scheduled:held", id)
  table.insert(rows, { id, entries[index + 1], group and ("H" .. group)
    or redis.call("HGET", prefix .. ":scheduled:data", id) or "" })
end
return { shard.size.scheduled, rows }
