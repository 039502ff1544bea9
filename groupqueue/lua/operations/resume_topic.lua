-- resume_topic: end the pause of a topic.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] topic      string
-- ARGV[2] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"not paused"} | {"repeated"}
-- Invariants: no group is changed. The caller, or else a worker's next heartbeat, resumes the groups with `adopt`.
--@include open_shard
--@include is_repeated
--@include record_call
--@include record_control
--@include record_resume
--@include read_topic_pauses
--@include write_topic_pauses
--@include find_topic_pause
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local topic = ARGV[1]
local operation = ARGV[2]
local shard = open_shard(KEYS[1], { "paused", "meta" })
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
-- All pauses are stored in one string, with a line for each topic; see _topic_pauses.lua.
local line, offset = find_topic_pause(shard, topic)
if not line then return { "not paused" } end
local text = read_topic_pauses(shard)
local lines_before = string.sub(text, 1, offset - 1)
local lines_after = string.sub(text, offset + #line)
write_topic_pauses(shard, lines_before .. lines_after)
-- Record the removal, so that a durable queue doesn't take the pause for lost and restore it.
local is_removed = true
record_control(shard, CONTROL_TOPIC_PAUSE, is_removed)
record_control(shard, CONTROL_TOPIC_PAUSE .. topic, is_removed)
record_resume(shard, CONTROL_TOPIC_PAUSE .. topic) -- Restart the retry time limits of failing messages.
record_call(shard, operation, ONLY_CALL)
return { "ok" }
