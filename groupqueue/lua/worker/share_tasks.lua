-- share_tasks: record which tasks a worker has, and read the lists of workers that have other tasks.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] tasks   string  opaque; the same in all workers of a release
-- Reply {tasks, …}
-- Invariants: a list is kept for a minute after it was last recorded, which allows for a restart.
--@include open_shard
--@include format_int
--@include read
local RETENTION_MS = 60000

local tasks, shard = ARGV[1], open_shard(KEYS[1], {})
local key, others = shard.prefix .. ":tasks", {}
read("ZCARD", key)
redis.call("ZREMRANGEBYSCORE", key, "-inf", format_int(shard.now_ms - RETENTION_MS))
if tasks ~= "" then
  redis.call("ZADD", key, format_int(shard.now_ms), tasks)
  redis.call("PEXPIRE", key, format_int(RETENTION_MS))
end
for _, list in ipairs(redis.call("ZRANGE", key, "-inf", "+inf", "BYSCORE")) do
  if list ~= tasks then others[#others + 1] = list end
end
return others
