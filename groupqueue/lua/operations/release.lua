-- release: forcibly end a group's lease. Its worker can no longer settle it.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] token      integer or ""  the lease to end; "" for all of the group's leases
-- ARGV[3] max_token  integer or ""  keep leases with a greater token
-- ARGV[4] operation  string         unique id, used to detect retries
-- Reply {"ok", token} | {"not leased"} | {"repeated"}
-- Invariants: the delivery is not counted. Lock and score change together. A retry does not end a newer
-- lease. A cancelled task is removed at once, because no worker may be free to claim its group.
--@include open_shard
--@include read
--@include format_score
--@include get_tier
--@include release_leases
--@include get_subgroups
--@include wake_worker
--@include is_repeated
--@include record_call
--@include watch_group
--@include increment
--@include is_cancelled
--@include drop_cancelled
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local group = ARGV[1]
local expected_token = ARGV[2]
local max_token = tonumber(ARGV[3]) or math.huge
local operation = ARGV[4]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end

local function should_release(token)
  if expected_token ~= "" and token ~= expected_token then return false end
  local is_too_new = (tonumber(token) or 0) > max_token
  return not is_too_new
end

-- The started messages of a concurrent group are leased separately, each in a subgroup.
local names = get_subgroups(shard, group, SLOT_IN_FLIGHT)
table.insert(names, 1, group)
-- Just before now, so that a released subgroup precedes the messages of its group that haven't started.
local due = format_score(shard.now - ONE_MICROSECOND)
local placements = {} -- Where each released group returns to the ready sets; see place_groups.
local released_token
for _, name in ipairs(names) do
  local token = read("GET", prefix .. ":lock:" .. name)
  if token and should_release(token) then
    local depth = read("LLEN", prefix .. ":q:" .. name)
    table.insert(placements, { name, get_tier(shard, name), due, depth })
    released_token = token
  end
end
if #placements == 0 then return { "not leased" } end
release_leases(shard, placements)
watch_group(shard, group) -- Create receipts, so that `message_status` can report the outcomes.
for _, placement in ipairs(placements) do
  local name = placement[PLACEMENT_GROUP]
  if is_cancelled(redis.call("LINDEX", prefix .. ":q:" .. name, "0") or "") then
    increment(prefix .. ":attempts", name, "1") -- The history counts the released delivery, which may have run.
    drop_cancelled(shard, name, placement[PLACEMENT_TIER])
  end
end
record_call(shard, operation, ONLY_CALL)
wake_worker(shard)
return { "ok", released_token }
