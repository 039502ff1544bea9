-- stop: block all claims until the queue is started again. Active leases may finish and publishing continues.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] reason     string  shown to operators; one line
-- ARGV[2] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"already"} | {"repeated"}
-- Invariants: no group is changed.
--@include open_shard
--@include format_int
--@include has_flag
--@include set_flag
--@include is_repeated
--@include record_call
--@include record_control
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local reason = ARGV[1]
local operation = ARGV[2]
local shard = open_shard(KEYS[1], { "paused", "meta" })
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
if has_flag(shard, "stopped") then return { "already" } end
redis.call("HSET", shard.prefix .. ":meta", "stopped", format_int(shard.now_ms) .. " " .. reason)
set_flag(shard, "stopped", true)
-- Delete the record of any earlier start, which could keep a durable queue from restoring this stop after a loss.
local is_removed = false
record_control(shard, CONTROL_STOP, is_removed)
record_call(shard, operation, ONLY_CALL)
return { "ok" }
