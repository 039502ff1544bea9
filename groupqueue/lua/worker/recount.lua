-- recount: adjust the delivery count of a leased head.
-- A worker decrements it while the message waits for a thread, so that a crash is not blamed on that message,
-- and increments it again when the handler starts.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] token   integer  the caller's fencing token
-- ARGV[3] id      string   the head's id
-- ARGV[4] change  -1 | 1   added to the delivery count
-- Reply {"ok" | "stale" | "moved"}
-- Invariants: the lease is unchanged.
--@include open_shard
--@include read
--@include increment
--@include decrement_deliveries
local group, token = ARGV[1], ARGV[2]
local id, change = ARGV[3], ARGV[4]
local shard = open_shard(KEYS[1], { "attempts" })
local prefix = shard.prefix
if read("GET", prefix .. ":lock:" .. group) ~= token then return { "stale" } end
local head = read("LINDEX", prefix .. ":q:" .. group, 0)
if not head or string.sub(head, 1, 32) ~= id then return { "moved" } end
if change == "1" then
  increment(prefix .. ":attempts", group, "1")
else
  decrement_deliveries(shard, group)
end
return { "ok" }
