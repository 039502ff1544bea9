-- pause_topic: tell workers to park the groups whose head has a topic, and suspend the topic's schedule.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] topic      string  a topic or a task's name, without control characters
-- ARGV[2] user       string  shown to operators; no control characters
-- ARGV[3] reason     string  the same
-- ARGV[4] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"already"} | {"full"} | {"repeated"}
-- Invariants: no group is changed, because only workers can decode a message's topic. At most 100 topics are paused,
-- since every fetch returns their names.
--@include open_shard
--@include format_int
--@include is_repeated
--@include record_call
--@include record_control
--@include read_topic_pauses
--@include find_topic_pause
--@include add_topic_pauses
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.
local MAX_PAUSED_TOPICS = 100

local topic = ARGV[1]
local user = ARGV[2]
local reason = ARGV[3]
local operation = ARGV[4]
local shard = open_shard(KEYS[1], { "paused", "meta" })
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
if find_topic_pause(shard, topic) then return { "already" } end
local _, paused_count = string.gsub(read_topic_pauses(shard), "\n", "") -- Each paused topic has a line.
if paused_count >= MAX_PAUSED_TOPICS then return { "full" } end
-- All pauses are stored in one string, with "\n<topic>\t<ms>\t<user>\t<reason>" for each; see _topic_pauses.lua.
local line = "\n" .. table.concat({ topic, format_int(shard.now_ms), user, reason }, "\t")
add_topic_pauses(shard, line)
-- Delete the record of any earlier resume, which could keep a durable queue from restoring this pause after a loss.
local is_removed = false
record_control(shard, CONTROL_TOPIC_PAUSE, is_removed)
record_call(shard, operation, ONLY_CALL)
return { "ok" }
