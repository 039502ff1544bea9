-- set_tier: move a group to another tier, keeping its due time.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] tier    0..4
-- ARGV[3] cursor  string  scan cursor; starts and ends at "0"
-- Reply {"ok" | "empty", cursor}
-- Invariants: a group is in exactly one tier, whatever its state. A call moves about 500 subgroups; those
-- created between calls already have the new tier.
--@include open_shard
--@include format_int
--@include increment
--@include read
--@include get_tier
--@include try_read
--@include has_flag
--@include get_parent_group
--@include wake_worker
--@include each_pair
--@include read_waiting_retry
--@include join_line
local group = ARGV[1]
local tier = ARGV[2]
local cursor = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "paused", "ready:0", "ready:1", "ready:2", "ready:3",
  "ready:4" })
local prefix = shard.prefix
local exists = false -- Whether this call has found the group or any of its subgroups.
local has_moved = false -- Whether any of them was in another tier.

-- Move a group or subgroup and its backlog count to `tier`. Update `exists` and `has_moved`.
local function move(name)
  local depth = try_read("LLEN", prefix .. ":q:" .. name) or 0
  -- A concurrent group has a tier even if its list is empty, while it has messages in subgroups.
  local stored_tier = redis.call("HGET", prefix .. ":prio", name)
  if depth == 0 and not stored_tier then return end
  local previous = get_tier(shard, name, stored_tier)
  exists = true
  redis.call("HSET", prefix .. ":prio", name, tier)
  if previous == tier then return end
  has_moved = true
  if depth == 0 then return end -- An empty group isn't in a ready set.
  local due = redis.call("ZSCORE", prefix .. ":ready:" .. previous, name)
  redis.call("ZREM", prefix .. ":ready:" .. previous, name)
  redis.call("ZADD", prefix .. ":ready:" .. tier, due or format_int(shard.now_ms), name)
  local retry = read_waiting_retry(shard, name, tier)
  if retry then join_line(shard, tier, name, retry) end -- Each tier has its own line.
  increment(prefix .. ":backlog", previous, format_int(-depth))
  increment(prefix .. ":backlog", tier, format_int(depth))
end

-- Move a page of the group's subgroups. Return the next cursor.
local function move_subgroups()
  local slots_key = prefix .. ":places:" .. group
  -- Only concurrent ("wide") groups have subgroups. try_read is false if the key has the wrong type.
  if not has_flag(shard, "wide") or not try_read("ZCARD", slots_key) then return "0" end
  local next_cursor, slots = unpack(redis.call("ZSCAN", slots_key, cursor, "COUNT", "500"))
  for member in each_pair(slots) do
    -- Ignore manually added members.
    if get_parent_group(member) == group then move(member) end
  end
  return next_cursor
end

read("LLEN", prefix .. ":q:" .. group) -- Check the type before the first write.
move(group)
local next_cursor = move_subgroups()
if has_moved then wake_worker(shard) end
return { exists and "ok" or "empty", next_cursor }
