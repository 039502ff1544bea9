-- drop: delete dead letters.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of dead letters, 1..500
-- then per entry: entry
-- Reply {dead letters deleted}
-- Invariants: missing entries are ignored.
--@include open_shard
--@include increment_stat
--@include read_durable
--@include get_entry_elements
--@include record_changes
local count = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "dead" })
local dead, ids = shard.prefix .. ":dead", {}
for number = 1, read_durable(shard) and count or 0 do
  local element = get_entry_elements(redis.call("XRANGE", dead, ARGV[number + 1], ARGV[number + 1]))[1]
  ids[#ids + 1] = element and string.sub(element, 1, ID_LENGTH)
end
local dropped = redis.call("XDEL", dead, unpack(ARGV, 2, 1 + count))
record_changes(shard, "F", ids)
increment_stat(shard, "dropped", dropped)
return { dropped }
