-- skip: dead-letter the head of a group that is not leased; the group goes on with the next message.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] id      string   the head's id, so that nothing else is skipped
-- ARGV[3] operation  string  tells a repetition from a new call
-- Reply {"ok", messages left} | {"leased"} | {"moved"} | {"repeated"}
-- Invariants: a leased head stays; the other messages keep their order.
--@include open_shard
--@include increment
--@include format_score
--@include get_subgroup_name
--@include get_tier
--@include increment_stat
--@include dead_letter
--@include clear_head_state
--@include clear_halt
--@include decrement_doomed
--@include place_groups
--@include wake_worker
--@include read
--@include is_repeated
--@include record_call
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "dead", "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, group = shard.prefix, ARGV[1]
if is_repeated(shard, ARGV[3], "1") then return { "repeated" } end
-- A head of a wide group may have been started.
local started = get_subgroup_name(group, ARGV[2])
if redis.call("EXISTS", prefix .. ":q:" .. started) == 1 then group = started end
if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return { "leased" } end
local head = read("LINDEX", prefix .. ":q:" .. group, 0)
if not head or string.sub(head, 1, 32) ~= ARGV[2] then return { "moved" } end

local tier = get_tier(shard, group)
local last_error = shard.size.errors > 0 and redis.call("HGET", prefix .. ":errors", group)
local is_aside, why = dead_letter(shard, group, tier, "skipped", last_error or "")
if not is_aside then error(why, 0) end
clear_head_state(shard, { group })
redis.call("HDEL", prefix .. ":holders", group) -- of a lease that ran out
clear_halt(shard, group)
decrement_doomed(shard, group, 1)
local left = redis.call("LLEN", prefix .. ":q:" .. group)
place_groups(shard, { { group, tier, format_score(shard.now), left } })
increment(prefix .. ":backlog", tier, "-1")
increment_stat(shard, "dead", 1)
record_call(shard, ARGV[3], "1")
if left > 0 or shard.has_freed then wake_worker(shard) end
return { "ok", left }
