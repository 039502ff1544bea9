-- start: resume a stopped queue.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"not stopped"} | {"repeated"}
-- Invariants: individually paused or halted groups are not resumed.
--@include open_shard
--@include has_flag
--@include set_flag
--@include is_repeated
--@include record_call
--@include record_control
--@include record_resume
--@include wake_worker
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local operation = ARGV[1]
local shard = open_shard(KEYS[1], { "paused", "meta" })
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
-- Record the start even if this shard isn't stopped. Otherwise, a durable queue could still give a new shard the stop
-- that it has mirrored from shard 0; see apply_controls.
local is_removed = true
record_control(shard, CONTROL_STOP, is_removed)
if not has_flag(shard, "stopped") then return { "not stopped" } end
redis.call("HDEL", shard.prefix .. ":meta", "stopped")
set_flag(shard, "stopped", false)
record_resume(shard, CONTROL_STOP) -- Restart the retry time limits of failing messages.
record_call(shard, operation, ONLY_CALL)
wake_worker(shard)
return { "ok" }
