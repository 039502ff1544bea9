-- were_redriven: tell which messages have been redriven, and not dead-lettered again since.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of messages, 1..500
-- then per message: id
-- Reply {1 or 0, …}
-- Invariants: read-only. A redrive is remembered for 30 days; see dead_letters/_redrives.lua.
--@include init_shard
local count = tonumber(ARGV[1])
local shard = init_shard(KEYS[1])
local reply = {}
for number = 1, count do reply[number] = redis.call("EXISTS", shard.prefix .. ":redriven:" .. ARGV[number + 1]) end
return reply
