-- depart: remove a worker from the registry.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] worker  string
-- Reply {"ok"}
-- Invariants: both the registry entry and the worker's hash are deleted.
--@include read
read("ZCARD", KEYS[1] .. ":workers")
redis.call("ZREM", KEYS[1] .. ":workers", ARGV[1])
redis.call("DEL", KEYS[1] .. ":worker:" .. ARGV[1])
return { "ok" }
