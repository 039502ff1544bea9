-- drop: delete dead letters.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of dead letters, 1..500
-- then per entry: entry
-- Reply {dead letters deleted}
-- Invariants: missing entries are ignored.
--@include open_shard
--@include increment_stat
local count = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "dead" })
local dropped = redis.call("XDEL", shard.prefix .. ":dead", unpack(ARGV, 2, 1 + count))
increment_stat(shard, "dropped", dropped)
return { dropped }
