-- depart: remove a worker from the registry.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] worker  string
-- Reply {"ok"}
-- Invariants: both the registry entry and the worker's hash are deleted.
--@include read
local worker = ARGV[1]
read("ZCARD", KEYS[1] .. ":workers")
redis.call("ZREM", KEYS[1] .. ":workers", worker)
redis.call("DEL", KEYS[1] .. ":worker:" .. worker)
return { "ok" }
