-- depart: remove a worker from the registry.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] worker   string
-- ARGV[2] is_lost  0 | 1  1 if the worker died without unregistering
-- Reply {"ok"}
-- Invariants: the registry entry is deleted. The worker's hash is deleted too, unless the worker is lost.
--@include open_shard
--@lazy record_lost_workers
local worker, is_lost = ARGV[1], ARGV[2] == "1"
local shard = open_shard(KEYS[1], { "workers" })
local seen_ms = redis.call("ZSCORE", shard.prefix .. ":workers", worker)
redis.call("ZREM", shard.prefix .. ":workers", worker)
if not is_lost then
  redis.call("DEL", shard.prefix .. ":worker:" .. worker)
elseif seen_ms then
  record_lost_workers(shard, { worker, seen_ms })
end
return { "ok" }
