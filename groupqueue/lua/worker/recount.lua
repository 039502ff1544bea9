-- recount: uncount the delivery of a leased head that waits in its worker, so that the worker's death
-- does not count as this message's crash; or count it again when a handler begins.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] token   integer  the caller's fencing token
-- ARGV[3] id      string   the head's id
-- ARGV[4] change  -1 | 1   is added to the deliveries
-- Reply {"ok" | "stale" | "moved"}
-- Invariants: the lease stays as it is.
--@include open_shard
--@include read
--@include increment
--@include decrement_deliveries
local shard = open_shard(KEYS[1], { "attempts" })
local prefix, group = shard.prefix, ARGV[1]
if read("GET", prefix .. ":lock:" .. group) ~= ARGV[2] then return { "stale" } end
local head = read("LINDEX", prefix .. ":q:" .. group, 0)
if not head or string.sub(head, 1, 32) ~= ARGV[3] then return { "moved" } end
if ARGV[4] == "1" then
  increment(prefix .. ":attempts", group, "1")
else
  decrement_deliveries(shard, group)
end
return { "ok" }
