-- skip: dead-letter the head of an unleased group so that the group can continue.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] id         string  expected head id; guards against skipping the wrong message
-- ARGV[3] operation  string  unique id, used to detect retries
-- Reply {"ok", messages left} | {"leased"} | {"moved"} | {"repeated"}
--   "moved" means that the message isn't the head, and "repeated" that this operation has already taken effect.
-- Invariants: a leased head is never removed. The other messages keep their order. A cancelled task, whose lease
-- has expired, is removed without a dead letter.
--@include open_shard
--@include increment
--@include format_score
--@include get_subgroup_name
--@include get_tier
--@include increment_stat
--@include dead_letter
--@include clear_head_state
--@include clear_halt
--@include reduce_or_clear_cascade
--@include place_groups
--@include wake_worker
--@include read
--@include is_repeated
--@include record_call
--@include record_removed
--@include watch_group
--@include is_cancelled
--@include record_cancelled
--@include is_halted_by_later_message
local requested_group = ARGV[1]
local id = ARGV[2]
local operation = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "dead", "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, "1") then return { "repeated" } end
-- In a concurrent group, the message may have moved to a subgroup.
local group = requested_group
local subgroup = get_subgroup_name(requested_group, id)
if redis.call("EXISTS", prefix .. ":q:" .. subgroup) == 1 then group = subgroup end
if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return { "leased" } end
local head = read("LINDEX", prefix .. ":q:" .. group, 0)
if not head or string.sub(head, 1, ID_LENGTH) ~= id then return { "moved" } end

local tier = get_tier(shard, group)
if is_cancelled(head) then
  record_cancelled(shard, group, head, { state = "ended" })
  redis.call("LPOP", prefix .. ":q:" .. group)
else
  local halt = shard.size.paused > 0 and redis.call("HGET", prefix .. ":paused", group)
  if is_halted_by_later_message(halt) then clear_head_state(shard, { group }) end
  local last_error = shard.size.errors > 0 and redis.call("HGET", prefix .. ":errors", group)
  local ok, error_text = dead_letter(shard, group, tier, "skipped", last_error or "")
  if not ok then error(error_text, 0) end
  record_removed(shard, group, { head }, "skipped")
  increment_stat(shard, "dead", 1)
end
clear_head_state(shard, { group })
redis.call("HDEL", prefix .. ":holders", group) -- Left by an expired lease.
clear_halt(shard, group)
reduce_or_clear_cascade(shard, group, 1) -- During a cascade, one message fewer is left to move.
local remaining = redis.call("LLEN", prefix .. ":q:" .. group)
place_groups(shard, { { group, tier, format_score(shard.now), remaining } })
increment(prefix .. ":backlog", tier, "-1")
watch_group(shard, requested_group) -- So that the operator can follow the messages that were blocked.
record_call(shard, operation, "1")
-- place_groups sets `has_free_slot` if removing a subgroup lets another message of its concurrent group start.
if remaining > 0 or shard.has_free_slot then wake_worker(shard) end
return { "ok", remaining }
