-- Manage concurrent groups, which can have several messages in flight at once.
--
-- When a message of a concurrent group starts, it moves to a subgroup: a single-message group that is leased
-- and settled like any other. A subgroup needs one of its parent's slots to be in flight. The parent's width is
-- its number of slots. The hash `wide` has the widths, and the queue flag "wide" is set while that hash has entries.
--
-- A holding head was published with `hold`, and blocks its group until the message is due.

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
  local separator_position = -ID_LENGTH - 1
  if string.byte(group, separator_position) ~= 255 then return nil end
  return string.sub(group, 1, separator_position - 1)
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
  if not has_flag(shard, "wide") then return group end
  local subgroup = get_subgroup_name(group, id)
  if redis.call("EXISTS", shard.prefix .. ":q:" .. subgroup) == 1 then return subgroup end
  return group
end

--@define get_subgroups
-- Return up to 1,000 subgroups of a concurrent group, optionally filtered by slot state.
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
  if not has_flag(shard, "wide") then return nil end
  return tonumber(redis.call("HGET", shard.prefix .. ":wide", group))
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
  if not previous then
    set_flag(shard, "wide", true)
    return
  end
  local has_damaged_slots = not try_read("ZCARD", shard.prefix .. ":places:" .. group) -- A wrong type; 0 is truthy.
  if has_damaged_slots then return end
  local new_slots = tonumber(width) - previous
  for _ = 1, new_slots do
    local has_woken_subgroup = offer_slot(shard, group)
    if not has_woken_subgroup then break end -- The group itself needs only one offer to fill the other slots.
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
  local may_have_subgroups = try_read("ZCARD", prefix .. ":places:" .. group) ~= 0 -- Also true for a damaged key.
  if may_have_subgroups then return true end
  redis.call("HDEL", prefix .. ":wide", group)
  if redis.call("HLEN", prefix .. ":wide") == 0 then set_flag(shard, "wide", false) end
  return false
end

--@define start_next
-- Move the head of a concurrent group to a new subgroup if a slot is free. Return the subgroup, or nil if
-- nothing can start. In that case, the parent has been rescheduled, or removed from the ready set if it is empty.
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
local function move_head_state(shard, parent, subgroup)
  for _, name in ipairs(HEAD_STATE_HASHES) do
    -- open_shard doesn't measure every hash. The unmeasured ones are empty if `errors` is empty.
    local size = shard.size[name] or shard.size.errors
    local value = size > 0 and redis.pcall("HGET", shard.prefix .. ":" .. name, parent)
    if type(value) == "string" then
      redis.call("HSET", shard.prefix .. ":" .. name, subgroup, value)
      redis.call("HDEL", shard.prefix .. ":" .. name, parent)
      redis.call("DEL", shard.prefix .. ":batch:" .. parent) -- A concurrent group has no batches.
      if name == "attempts" then move_blame(shard, parent, subgroup) end -- The evidence about the head's crashes.
    end
  end
  redis.call("HDEL", shard.prefix .. ":holders", parent)
end

local function start_next(shard, parent, tier, width)
  local prefix = shard.prefix
  local list = prefix .. ":q:" .. parent
  local slots_key = prefix .. ":places:" .. parent
  local element = redis.pcall("LINDEX", list, 0)
  -- The list may be empty or have the wrong type, or the group may still hold a lease from before it became concurrent.
  if type(element) ~= "string" or redis.call("EXISTS", prefix .. ":lock:" .. parent) == 1 then
    handle_damaged_group(shard, parent, tier, element)
    return nil
  end
  if is_expired(shard, element) then
    drop_expired(shard, parent, tier)
    return nil
  end

  local has_damaged_slots = not try_read("ZCARD", slots_key)
  local is_full = has_damaged_slots or redis.call("ZCOUNT", slots_key, SLOT_IN_FLIGHT, SLOT_IN_FLIGHT) >= width
  if is_full or is_holding(shard, element) then
    local delay_ms = is_full and FULL_RECHECK_MS or 0 -- place_groups adds the delay of a holding head.
    local remaining = 1 -- place_groups only needs to know that the group isn't empty.
    place_groups(shard, { { parent, tier, format_score(shard.now + delay_ms), remaining } })
    return nil
  end

  local subgroup = get_subgroup_name(parent, element)
  if not try_read("LLEN", prefix .. ":q:" .. subgroup) then -- Wait for an operator to repair the key.
    local error_reply = {} -- handle_damaged_group takes any table to mean a wrong type.
    handle_damaged_group(shard, parent, tier, error_reply)
    return nil
  end
  redis.call("LPOP", list)
  redis.call("RPUSH", prefix .. ":q:" .. subgroup, element)
  redis.call("HSET", prefix .. ":prio", subgroup, tier)
  redis.call("ZADD", slots_key, SLOT_IN_FLIGHT, subgroup)
  move_head_state(shard, parent, subgroup)
  place_groups(shard, { { parent, tier, format_score(shard.now), redis.call("LLEN", list) } })
  return subgroup
end

--@define acquire_slot
-- Try to give a subgroup a slot and return whether it has one. Otherwise it waits; see offer_slot.
--@include format_int
--@include try_read
--@include get_width
local SLOT_RECHECK_MS = 60000 -- Fallback for a lost slot; offer_slot normally wakes the subgroup earlier.

local function acquire_slot(shard, subgroup, tier, parent)
  local slots_key = shard.prefix .. ":places:" .. parent
  local has_valid_slots = try_read("ZCARD", slots_key) ~= false
  local in_flight = has_valid_slots and redis.call("ZCOUNT", slots_key, SLOT_IN_FLIGHT, SLOT_IN_FLIGHT)
  local is_paused = redis.call("HEXISTS", shard.prefix .. ":paused", parent) == 1
  if has_valid_slots and not is_paused then
    -- The subgroup still has the slot from its expired lease.
    if redis.call("ZSCORE", slots_key, subgroup) == SLOT_IN_FLIGHT then return true end
    if in_flight < (get_width(shard, parent) or 1) then
      redis.call("ZADD", slots_key, SLOT_IN_FLIGHT, subgroup)
      return true
    end
  end
  if has_valid_slots then redis.call("ZADD", slots_key, SLOT_WAITING, subgroup) end
  redis.call("HDEL", shard.prefix .. ":holders", subgroup) -- Left by an expired lease.
  redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_int(shard.now_ms + SLOT_RECHECK_MS), subgroup)
  return false
end

--@define offer_slot
-- Offer a free slot to a concurrent group's next message by making it due. Subgroups that are waiting for a slot
-- take precedence over messages that have not started. Return whether a subgroup was waiting.
-- Set `shard.has_free_slot`, so that the script can wake a worker.
-- Invariants: a paused group is unchanged; `resume` offers its slots later.
--@include format_score
--@include try_read
--@include get_tier
--@include keep_width_if_active
--@lazy apply_hold
--@lazy offer_slot_to_retries
local function offer_slot(shard, parent)
  local prefix = shard.prefix
  local slots_key = prefix .. ":places:" .. parent
  local depth = try_read("LLEN", prefix .. ":q:" .. parent) or 0
  -- If the group has no subgroups either, keep_width_if_active deletes its width and returns false.
  local is_drained = depth == 0 and not keep_width_if_active(shard, parent)
  if is_drained then
    redis.call("HDEL", prefix .. ":prio", parent)
    return false
  end
  if redis.call("HEXISTS", prefix .. ":paused", parent) == 1 then return false end
  if shard.size.errors > 0 then offer_slot_to_retries(shard, parent) end

  -- Below, XX LT only brings an existing due time forward. The slot itself is taken when a worker claims the message.
  local subgroup = redis.call("ZRANGE", slots_key, SLOT_WAITING, SLOT_WAITING, "BYSCORE", "LIMIT", "0", "1")[1]
  if subgroup then
    redis.call("ZADD", slots_key, SLOT_NONE, subgroup) -- The next free slot goes to another subgroup.
    local due = format_score(shard.now - ONE_MICROSECOND) -- Ahead of the parent.
    redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, subgroup), "XX", "LT", due, subgroup)
    shard.has_free_slot = true
    return true
  end

  -- The group may still hold a lease from before it became concurrent.
  if redis.call("EXISTS", prefix .. ":lock:" .. parent) == 1 then return false end
  local due = format_score(shard.now)
  if shard.size.holding > 0 then due = apply_hold(shard, parent, due) end
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, parent), "XX", "LT", due, parent)
  shard.has_free_slot = true
  return false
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
  if not parent then return end
  local is_reserved = shard.reserved_slots and shard.reserved_slots[group]
  if is_reserved and not is_halted then return end
  local slots_key = shard.prefix .. ":places:" .. parent
  if not try_read("ZCARD", slots_key) then return end
  if remaining == 0 then
    redis.call("ZREM", slots_key, group)
  else
    redis.call("ZADD", slots_key, is_halted and SLOT_HALTED or SLOT_NONE, group)
  end
  offer_slot(shard, parent)
end
