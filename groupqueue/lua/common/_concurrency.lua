-- Manage concurrent groups, which can have several messages in flight at once.
--
-- When a message of a concurrent group starts, it moves to a subgroup: a single-message group that is leased
-- and settled like any other. A subgroup needs one of its parent's slots to be in flight. The parent's width is
-- its number of slots.

-- The slot state of a subgroup, which is its score in `places:<parent>`.
-- The subgroup has no slot, for example because it is parked for a retry.
--@const SLOT_NONE "0"
-- The subgroup has a slot: it is leased, quarantined or waiting for a paused topic.
--@const SLOT_IN_FLIGHT "1"
-- The subgroup is due and waiting for a slot.
--@const SLOT_WAITING "2"
--@const SLOT_HALTED "3"

--@define get_parent_group
-- Return the parent of a subgroup, or nil for any other group. Subgroups are named "<group>\255<id>". Byte
-- 255 never occurs in UTF-8, so the name cannot collide with a user's group.
local function get_parent_group(group)
  if string.byte(group, -ID_LENGTH - 1) ~= 255 then return nil end
  return string.sub(group, 1, -ID_LENGTH - 2)
end

--@define get_subgroup_name
-- Return the subgroup name for an element or message id. A corrupt element may be shorter than an id.
local ID_PADDING = string.rep("0", ID_LENGTH)

local function get_subgroup_name(parent, element)
  local id = string.sub(element, 1, ID_LENGTH)
  return parent .. "\255" .. id .. string.sub(ID_PADDING, #id + 1)
end

--@define get_lease_name
-- Return the name under which a message is leased: its subgroup if it has one, otherwise its group.
--@include has_flag
--@include get_subgroup_name
local function get_lease_name(shard, group, id)
  local subgroup = has_flag(shard, "wide") and get_subgroup_name(group, id)
  return subgroup and redis.call("EXISTS", shard.prefix .. ":q:" .. subgroup) == 1 and subgroup or group
end

--@define get_subgroups
-- Return up to 1,000 subgroups of a concurrent group, optionally filtered by slot state (see offer_slot).
--@include has_flag
--@include try_read
--@include get_parent_group
local MAX_SUBGROUPS = "1000"

local function get_subgroups(shard, group, slot_state)
  local slots_key = shard.prefix .. ":places:" .. group
  if not has_flag(shard, "wide") or not try_read("ZCARD", slots_key) then return {} end
  local subgroups = {}
  local members = redis.call("ZRANGE", slots_key, slot_state or "-inf", slot_state or "+inf", "BYSCORE",
    "LIMIT", "0", MAX_SUBGROUPS)
  for _, member in ipairs(members) do
    -- Ignore manually added members.
    if get_parent_group(member) == group then table.insert(subgroups, member) end
  end
  return subgroups
end

--@define get_width
-- Return a group's concurrency limit, or nil if it is not a concurrent group.
--@include has_flag
local function get_width(shard, group)
  local width = has_flag(shard, "wide") and redis.call("HGET", shard.prefix .. ":wide", group)
  return width and tonumber(width) or nil
end

--@define set_width
-- Set a group's concurrency limit and offer any new slots. The default of 1 is only stored if it replaces
-- another value, or if a task's `concurrency` generated the group, whose messages must never block each other.
--@include get_width
--@include set_flag
--@include offer_slot
--@include try_read
local CONCURRENCY_PREFIX = "groupqueue:concurrency:" -- See core/generated_groups.py.

local function set_width(shard, group, width)
  local previous = get_width(shard, group)
  local is_generated = string.sub(group, 1, #CONCURRENCY_PREFIX) == CONCURRENCY_PREFIX
  if not previous and width == "1" and not is_generated then return end
  redis.call("HSET", shard.prefix .. ":wide", group, width)
  if not previous then return set_flag(shard, "wide", true) end
  if not try_read("ZCARD", shard.prefix .. ":places:" .. group) then return end
  for _ = previous + 1, tonumber(width) do
    if not offer_slot(shard, group) then break end
  end
end

--@define keep_width_if_active
-- Return whether a group with an empty list still has subgroups. If it has none, delete its width.
--@include has_flag
--@include try_read
--@include set_flag
local function keep_width_if_active(shard, group)
  local prefix = shard.prefix
  if not has_flag(shard, "wide") or redis.call("HEXISTS", prefix .. ":wide", group) == 0 then return false end
  if try_read("ZCARD", prefix .. ":places:" .. group) ~= 0 then return true end
  redis.call("HDEL", prefix .. ":wide", group)
  if redis.call("HLEN", prefix .. ":wide") == 0 then set_flag(shard, "wide", false) end
  return false
end

--@define start_next
-- Move the head of a concurrent group to a new subgroup if a slot is free. Return the subgroup, or nil if
-- nothing can start.
--@include format_score
--@include get_subgroup_name
--@include try_read
--@include is_expired
--@include is_holding
--@include drop_expired
--@include place_groups
--@include handle_damaged_group
--@lazy move_blame
local FULL_RECHECK_MS = 60000 -- Fallback for a lost slot; offer_slot normally wakes the group earlier.
local HEAD_STATE_HASHES = { "attempts", "failures", "outages", "errors", "unhandled", "details" }

-- A head that was delivered before its group became concurrent keeps its counters and error.
local function move_head_state(shard, parent, group)
  for _, name in ipairs(HEAD_STATE_HASHES) do
    local value = (shard.size[name] or shard.size.errors) > 0
      and redis.pcall("HGET", shard.prefix .. ":" .. name, parent)
    if type(value) == "string" then
      redis.call("HSET", shard.prefix .. ":" .. name, group, value)
      redis.call("HDEL", shard.prefix .. ":" .. name, parent)
      redis.call("DEL", shard.prefix .. ":batch:" .. parent)
      if name == "attempts" then move_blame(shard, parent, group) end
    end
  end
  redis.call("HDEL", shard.prefix .. ":holders", parent)
end

local function start_next(shard, parent, tier, width)
  local prefix, list, slots_key = shard.prefix, shard.prefix .. ":q:" .. parent, shard.prefix .. ":places:" .. parent
  local element = redis.pcall("LINDEX", list, 0)
  -- The group may still hold a lease from before it became concurrent.
  if type(element) ~= "string" or redis.call("EXISTS", prefix .. ":lock:" .. parent) == 1 then
    handle_damaged_group(shard, parent, tier, element)
    return nil
  end
  if is_expired(shard, element) then
    drop_expired(shard, parent, tier)
    return nil
  end
  local is_full = not try_read("ZCARD", slots_key) or redis.call("ZCOUNT", slots_key, "1", "1") >= width
  if is_full or is_holding(shard, element) then
    place_groups(shard, { { parent, tier, format_score(shard.now + (is_full and FULL_RECHECK_MS or 0)), 1 } })
    return nil
  end
  local group = get_subgroup_name(parent, element)
  if not try_read("LLEN", prefix .. ":q:" .. group) then -- Wait for an operator to repair the key.
    handle_damaged_group(shard, parent, tier, {})
    return nil
  end
  redis.call("LPOP", list)
  redis.call("RPUSH", prefix .. ":q:" .. group, element)
  redis.call("HSET", prefix .. ":prio", group, tier)
  redis.call("ZADD", slots_key, "1", group)
  move_head_state(shard, parent, group)
  place_groups(shard, { { parent, tier, format_score(shard.now), redis.call("LLEN", list) } })
  return group
end

--@define acquire_slot
-- Try to give a subgroup a slot and return whether it has one. Otherwise it waits; see offer_slot.
--@include format_int
--@include try_read
--@include get_width
local SLOT_RECHECK_MS = 60000 -- Fallback for a lost slot; offer_slot normally wakes the subgroup earlier.

local function acquire_slot(shard, group, tier, parent)
  local slots_key = shard.prefix .. ":places:" .. parent
  local in_flight = try_read("ZCARD", slots_key) and redis.call("ZCOUNT", slots_key, "1", "1")
  local is_paused = redis.call("HEXISTS", shard.prefix .. ":paused", parent) == 1
  if in_flight and not is_paused then
    -- The subgroup still has the slot from its expired lease.
    if redis.call("ZSCORE", slots_key, group) == "1" then return true end
    if in_flight < (get_width(shard, parent) or 1) then
      redis.call("ZADD", slots_key, "1", group)
      return true
    end
  end
  if in_flight then redis.call("ZADD", slots_key, "2", group) end
  redis.call("HDEL", shard.prefix .. ":holders", group) -- Left by an expired lease.
  redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_int(shard.now_ms + SLOT_RECHECK_MS), group)
  return false
end

--@define offer_slot
-- Offer a free slot to a concurrent group's next message. Subgroups waiting for a slot take precedence: they
-- become due 1 µs before now, ahead of messages that have not started. Return whether one was waiting.
--
-- The score in `places:<group>` is each subgroup's slot state:
--   0  no slot (for example, parked)
--   1  in flight, quarantined or waiting for a paused topic
--   2  due and waiting for a slot
--   3  halted
-- Invariants: a paused group is unchanged; `resume` offers its slots later.
--@include format_score
--@include try_read
--@include get_tier
--@include keep_width_if_active
--@lazy apply_hold
local function offer_slot(shard, parent)
  local prefix = shard.prefix
  local slots_key = prefix .. ":places:" .. parent
  if (try_read("LLEN", prefix .. ":q:" .. parent) or 0) == 0 and not keep_width_if_active(shard, parent) then
    redis.call("HDEL", prefix .. ":prio", parent)
    return false
  end
  if redis.call("HEXISTS", prefix .. ":paused", parent) == 1 then return false end
  local waiting = redis.call("ZRANGE", slots_key, "2", "2", "BYSCORE", "LIMIT", "0", "1")[1]
  if waiting then
    redis.call("ZADD", slots_key, "0", waiting)
  elseif redis.call("EXISTS", prefix .. ":lock:" .. parent) == 1 then
    return false -- Still leased from before the group became concurrent.
  end
  shard.has_free_slot = true
  local next_group, due = waiting or parent, format_score(waiting and shard.now - 0.001 or shard.now)
  if not waiting and shard.size.holding > 0 then due = apply_hold(shard, parent, due) end
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, next_group), "XX", "LT", due, next_group)
  return waiting ~= nil
end

--@define reserve_slot
-- Let a subgroup that this call parks keep its slot, so that later messages can't take it.
local function reserve_slot(shard, group)
  shard.reserved_slots = shard.reserved_slots or {}
  shard.reserved_slots[group] = true
end

--@define release_slot
-- Release the slot of a subgroup that is no longer in flight and offer it to the next message. `remaining` is
-- 0 if the subgroup's message was removed. See also reserve_slot.
--@include try_read
--@include get_parent_group
--@include offer_slot
local function release_slot(shard, group, remaining, is_halted)
  local parent = get_parent_group(group)
  if not parent or (shard.reserved_slots and shard.reserved_slots[group] and not is_halted) then return end
  local slots_key = shard.prefix .. ":places:" .. parent
  if not try_read("ZCARD", slots_key) then return end
  if remaining == 0 then
    redis.call("ZREM", slots_key, group)
  else
    redis.call("ZADD", slots_key, is_halted and "3" or "0", group)
  end
  offer_slot(shard, parent)
end
