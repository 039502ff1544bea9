-- pause: pause a group until an operator resumes it. An active lease may finish.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] reason     string  shown to operators; one line
-- ARGV[3] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"already"} | {"repeated"}
-- Invariants: a paused group's ready score is +inf; a leased group stays leased.
--@include open_shard
--@lazy mark_for_migration
--@include format_int
--@include get_tier
--@include is_repeated
--@include record_call
--@include record_control
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local group = ARGV[1]
local reason = ARGV[2]
local operation = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "paused",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
if redis.call("HEXISTS", prefix .. ":paused", group) == 1 then return { "already" } end
redis.call("HSET", prefix .. ":paused", group, "paused " .. format_int(shard.now_ms) .. " " .. reason)
redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, group), "XX", "+inf", group)
-- Delete the record of any earlier resume, which could keep a durable queue from restoring this pause after a loss.
local is_removed = false
record_control(shard, CONTROL_PAUSE .. group, is_removed)
if shard.move then mark_for_migration(shard, group) end -- During resharding, the pause must move with its group.
record_call(shard, operation, ONLY_CALL)
return { "ok" }
