-- resume: resume a paused or halted group. A halted head's attempts are reset.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string         a group or subgroup
-- ARGV[2] halted_ms  integer or ""  only resume if the group was halted at this time
-- ARGV[3] operation  string         unique id, used to detect retries
-- Reply {"ok", "paused" | "halted"} | {"not paused"} | {"repeated"}
-- Invariants: a leased group's score is restored to its lease deadline. Up to 1,000 halted subgroups are
-- resumed with their parent.
--@include open_shard
--@include format_int
--@include format_score
--@include get_tier
--@include clear_head_state
--@include apply_hold
--@include get_subgroups
--@include get_parent_group
--@include get_width
--@include offer_slot
--@include wake_worker
--@include is_repeated
--@include record_call
--@include delete_pause
--@include watch_group
--@include watch_head
local group, halted_ms, operation = ARGV[1], ARGV[2], ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, "1") then return { "repeated" } end
local previous_state
local function resume_group(name, now)
  local record = delete_pause(shard, name)
  if not record then return end
  local kind = string.match(record, "^%a+")
  local lease_ms, due = redis.call("PTTL", prefix .. ":lock:" .. name), format_score(now)
  due = lease_ms > 0 and format_int(shard.now_ms + lease_ms) or apply_hold(shard, name, due)
  if kind == "halted" then clear_head_state(shard, { name }) end
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, name), "XX", due, name)
  watch_head(shard, name)
  previous_state = previous_state or kind or "paused" -- A manually edited record may have no kind.
end
local stored = halted_ms ~= "" and redis.call("HGET", prefix .. ":paused", group)
if halted_ms ~= "" and string.match(stored or "", "^halted (%d+)") ~= halted_ms then return { "not paused" } end
resume_group(group, shard.now)
for _, halted in ipairs(get_subgroups(shard, group, "3")) do
  resume_group(halted, shard.now - 0.001)
  redis.call("ZADD", prefix .. ":places:" .. group, "0", halted)
end
local parent = get_parent_group(group)
if parent then redis.call("ZADD", prefix .. ":places:" .. parent, "XX", "0", group) end
if not previous_state then return { "not paused" } end
for _ = 1, get_width(shard, parent or group) or 0 do
  if not offer_slot(shard, parent or group) then break end
end
watch_group(shard, group)
record_call(shard, operation, "1")
wake_worker(shard)
return { "ok", previous_state }
