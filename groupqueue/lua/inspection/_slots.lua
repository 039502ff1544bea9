-- Work out which due messages the limits of concurrent groups allow to start.
--
-- A concurrent group has as many slots as its width, which is stored in `wide`. A subgroup holds one started message of
-- a concurrent group, and `places:<group>` maps each subgroup to its slot state; see common/_concurrency.lua.

--@define count_free_slots
-- Return how many more of a concurrent group's messages may be in flight, or nil for any other group.
--@include get_width
--@include try_read
local function count_free_slots(shard, group)
  local width = get_width(shard, group)
  local slots_key = shard.prefix .. ":places:" .. group
  if not width or not try_read("ZCARD", slots_key) then return nil end
  return math.max(0, width - redis.call("ZCOUNT", slots_key, SLOT_IN_FLIGHT, SLOT_IN_FLIGHT))
end

--@define is_waiting_for_slot
-- Return whether a due group or subgroup couldn't start even if a worker were free. It stays due until a worker
-- tries to claim it.
--@include count_free_slots
--@include get_parent_group
local function is_waiting_for_slot(shard, group)
  local parent = get_parent_group(group)
  local is_full = count_free_slots(shard, parent or group) == 0
  if not is_full then return false end
  if not parent then return true end
  -- A subgroup whose lease has expired still has its slot.
  return redis.call("ZSCORE", shard.prefix .. ":places:" .. parent, group) ~= SLOT_IN_FLIGHT
end

--@define count_runnable
-- Return how many calls could start now. `due_count` counts one call for each due group and subgroup, but a concurrent
-- group can start as many calls as it has free slots, which may be more or fewer. To bound the cost, only about 500
-- concurrent groups and 2,000 subgroups are corrected.
--@include count_free_slots
--@include get_subgroups
--@include get_tier
--@include has_flag
--@include try_read
--@include each_pair
--@include count_waiting_retries
local MAX_CONCURRENT_GROUPS = "500"
local MAX_EXAMINED_SUBGROUPS = 2000
local STATES_WITHOUT_SLOT = { SLOT_NONE, SLOT_WAITING }

local function is_group_due(shard, group)
  local score = redis.call("ZSCORE", shard.prefix .. ":ready:" .. get_tier(shard, group), group)
  return score and score ~= "inf" and tonumber(score) <= shard.now
end

-- Count a concurrent group's subgroups that are due and need a slot.
local function count_due_retries(shard, group, budget)
  local count = 0
  for _, state in ipairs(STATES_WITHOUT_SLOT) do
    if budget.subgroups <= 0 then break end
    for _, subgroup in ipairs(get_subgroups(shard, group, state)) do
      budget.subgroups = budget.subgroups - 1
      if is_group_due(shard, subgroup) then count = count + 1 end
    end
  end
  return count
end

local function count_runnable(shard, due_count)
  local prefix = shard.prefix
  local count = due_count
  -- A retry that waits for a turn is parked, but another worker would start it.
  local slow_heads = shard.size.errors > 0 and try_read("HLEN", prefix .. ":slow") or 0
  if slow_heads > 0 then count = count + math.min(slow_heads, count_waiting_retries(shard, 0)) end
  if not has_flag(shard, "wide") then return count end
  local budget = { subgroups = MAX_EXAMINED_SUBGROUPS }
  local _, widths = unpack(redis.call("HSCAN", prefix .. ":wide", "0", "COUNT", MAX_CONCURRENT_GROUPS))
  for group in each_pair(widths) do
    -- `waiting` is the number of messages that want a slot, and `already_counted` is their share of `due_count`.
    local waiting = count_due_retries(shard, group, budget)
    local already_counted = waiting
    if is_group_due(shard, group) then
      waiting = waiting + (try_read("LLEN", prefix .. ":q:" .. group) or 0)
      already_counted = already_counted + 1
    end
    local is_paused = redis.call("HEXISTS", prefix .. ":paused", group) == 1
    local free = 0
    -- If its width or slots are unreadable, count the group as an ordinary group, which starts one call.
    if waiting > 0 and not is_paused then free = count_free_slots(shard, group) or 1 end
    count = count - already_counted + math.min(waiting, free)
  end
  return count
end
