-- resume: resume a paused or halted group. A halted head's attempts are reset.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string         a group or subgroup
-- ARGV[2] halted_ms  integer or ""  only resume if the group was halted at this time
-- ARGV[3] operation  string         unique id, used to detect retries
-- Reply {"ok", "paused" | "halted"} | {"not paused"} | {"repeated"}
-- Invariants: a leased group's score is restored to its lease deadline. Up to 1,000 halted subgroups are
-- resumed with their parent.
--
-- A subgroup holds one started message of a concurrent group, and `places:<group>` maps each subgroup to its slot
-- state; see common/_concurrency.lua.
--@include open_shard
--@include format_int
--@include format_score
--@include get_tier
--@include keep_first_failure
--@include clear_head_state
--@include apply_hold
--@include get_subgroups
--@include get_parent_group
--@include wake_worker
--@include is_repeated
--@include record_call
--@include delete_pause
--@lazy parse_pause_record
--@include watch_group
--@include watch_head
--@include offer_all_slots
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local group = ARGV[1]
local halted_ms = ARGV[2]
local operation = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end

-- Make a held group or subgroup due at `due_ms`. Return "paused" or "halted", or nil if it was neither.
local function resume_group(name, due_ms)
  local record = delete_pause(shard, name) -- "paused <ms> <reason>" or "halted <ms> <reason>".
  if not record then return nil end
  local state = string.match(record, "^%a+") or "paused" -- A manually edited record may not start with its state.
  local lease_left_ms = redis.call("PTTL", prefix .. ":lock:" .. name)
  local score
  if lease_left_ms > 0 then
    score = format_int(shard.now_ms + lease_left_ms) -- A leased group isn't due before its deadline.
  else
    score = apply_hold(shard, name, format_score(due_ms)) -- Later, if the head was published with `hold`.
  end
  if state == "halted" then
    keep_first_failure(shard, name)
    clear_head_state(shard, { name })
  end
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, name), "XX", score, name)
  watch_head(shard, name) -- Create a receipt for the head.
  return state
end

if halted_ms ~= "" then
  local record = redis.call("HGET", prefix .. ":paused", group) or ""
  if parse_pause_record(record).halted_ms ~= halted_ms then return { "not paused" } end
end

local previous_state = resume_group(group, shard.now)
for _, subgroup in ipairs(get_subgroups(shard, group, SLOT_HALTED)) do
  -- Just before now, so that the subgroup precedes the messages of its group that haven't started.
  local subgroup_state = resume_group(subgroup, shard.now - ONE_MICROSECOND)
  redis.call("ZADD", prefix .. ":places:" .. group, SLOT_NONE, subgroup)
  previous_state = previous_state or subgroup_state
end
-- If the caller named a subgroup, its slot state must stop being SLOT_HALTED too.
local parent = get_parent_group(group)
if parent then redis.call("ZADD", prefix .. ":places:" .. parent, "XX", SLOT_NONE, group) end
if not previous_state then return { "not paused" } end

offer_all_slots(shard, parent or group) -- A concurrent group can start messages in its free slots again.
watch_group(shard, group) -- Create receipts, so that `message_status` can report the outcomes.
record_call(shard, operation, ONLY_CALL)
wake_worker(shard)
return { "ok", previous_state }
