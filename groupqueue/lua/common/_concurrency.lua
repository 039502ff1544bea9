-- Manage wide groups, which can have several messages in flight at once.

--@define get_parent_group
-- get_parent_group: the wide group that a started message belongs to; nil for any other group. A started message
-- is a group called "<group>\255<id>". UTF-8 has no byte 255, so no other group has such a name.
local function get_parent_group(group)
  if string.byte(group, -33) ~= 255 then return nil end
  return string.sub(group, 1, -34)
end

--@define get_subgroup_name
-- get_subgroup_name: the name of a started message of a wide group, which is a group of its own; see get_parent_group.
-- Takes the message's element or id. An element that is no message may be shorter than an id.
local NO_ID = string.rep("0", 32)

local function get_subgroup_name(wide, element)
  local id = string.sub(element, 1, 32)
  return wide .. "\255" .. id .. string.sub(NO_ID, #id + 1)
end

--@define get_lease_name
-- get_lease_name: the name by which a message of a group is leased: the group's, unless it is a started message
-- of a wide group.
--@include has_flag
--@include get_subgroup_name
local function get_lease_name(shard, group, id)
  local started = has_flag(shard, "wide") and get_subgroup_name(group, id)
  return started and redis.call("EXISTS", shard.prefix .. ":q:" .. started) == 1 and started or group
end

--@define get_subgroups
-- get_subgroups: the names of a wide group's started messages, a thousand at most: all, or those with a
-- score in `places:<group>`, such as 1 for in flight; see offer_slot.
--@include has_flag
--@include try_read
--@include get_parent_group
local MAX_STARTED = "1000"

local function get_subgroups(shard, group, kind)
  local lanes = shard.prefix .. ":places:" .. group
  if not has_flag(shard, "wide") or not try_read("ZCARD", lanes) then return {} end
  local started = {}
  local found = redis.call("ZRANGE", lanes, kind or "-inf", kind or "+inf", "BYSCORE", "LIMIT", "0", MAX_STARTED)
  for _, member in ipairs(found) do
    if get_parent_group(member) == group then table.insert(started, member) end -- others were put there by hand
  end
  return started
end

--@define get_width
-- get_width: how many messages of a group may be in flight at once; nil if it is not wide.
--@include has_flag
local function get_width(shard, group)
  local width = has_flag(shard, "wide") and redis.call("HGET", shard.prefix .. ":wide", group)
  return width and tonumber(width) or nil
end

--@define set_width
-- widen: note how many messages of a group may be in flight at once, and give new lanes away. Every
-- group has the width 1 to begin with, so a 1 is noted only where it changes something.
--@include get_width
--@include set_flag
--@include offer_slot
--@include try_read
local function set_width(shard, group, width)
  local former = get_width(shard, group)
  if not former and width == "1" then return end
  redis.call("HSET", shard.prefix .. ":wide", group, width)
  if not former then return set_flag(shard, "wide", true) end
  if not try_read("ZCARD", shard.prefix .. ":places:" .. group) then return end
  for _ = former + 1, tonumber(width) do
    if not offer_slot(shard, group) then break end
  end
end

--@define keep_width_if_active
-- keep_width_if_active: tell whether a group whose list is empty still has started messages. If not, forget its
-- width.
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
-- start_next: make the head of a wide group's list a group of its own, if a lane is free.
-- Returns that group, or nil when there is nothing to start.
--@include format_score
--@include get_subgroup_name
--@include try_read
--@include is_expired
--@include is_held
--@include drop_expired
--@include place_groups
--@include handle_damaged_group
local FULL_MS = 60000 -- offer_slot makes the group due sooner; this is for a lane that was lost
local KNOWN_OF_HEADS = { "attempts", "failures", "outages", "errors", "unhandled", "details" }

-- A head that was delivered before its group was wide keeps its counters and error.
local function take_along(shard, wide, group)
  for _, name in ipairs(KNOWN_OF_HEADS) do
    local known = (shard.size[name] or shard.size.errors) > 0 and redis.pcall("HGET", shard.prefix .. ":" .. name, wide)
    if type(known) == "string" then
      redis.call("HSET", shard.prefix .. ":" .. name, group, known)
      redis.call("HDEL", shard.prefix .. ":" .. name, wide)
      redis.call("DEL", shard.prefix .. ":batch:" .. wide)
    end
  end
  redis.call("HDEL", shard.prefix .. ":holders", wide)
end

local function start_next(shard, wide, tier, width)
  local prefix, list, lanes = shard.prefix, shard.prefix .. ":q:" .. wide, shard.prefix .. ":places:" .. wide
  local element = redis.pcall("LINDEX", list, 0)
  -- It may still be leased since before it was wide.
  if type(element) ~= "string" or redis.call("EXISTS", prefix .. ":lock:" .. wide) == 1 then
    handle_damaged_group(shard, wide, tier, element)
    return nil
  end
  if is_expired(shard, element) then
    drop_expired(shard, wide, tier)
    return nil
  end
  local is_full = not try_read("ZCARD", lanes) or redis.call("ZCOUNT", lanes, "1", "1") >= width
  if is_full or is_held(shard, element) then
    place_groups(shard, { { wide, tier, format_score(shard.now + (is_full and FULL_MS or 0)), 1 } })
    return nil
  end
  local group = get_subgroup_name(wide, element)
  if not try_read("LLEN", prefix .. ":q:" .. group) then -- wait until an operator repairs the key
    handle_damaged_group(shard, wide, tier, {})
    return nil
  end
  redis.call("LPOP", list)
  redis.call("RPUSH", prefix .. ":q:" .. group, element)
  redis.call("HSET", prefix .. ":prio", group, tier)
  redis.call("ZADD", lanes, "1", group)
  take_along(shard, wide, group)
  place_groups(shard, { { wide, tier, format_score(shard.now), redis.call("LLEN", list) } })
  return group
end

--@define acquire_slot
-- acquire_slot: tell whether a started message of a wide group may be in flight again. If so, it is
-- given a lane; if not, it waits for one, see offer_slot.
--@include format_int
--@include try_read
--@include get_width
local LATE_MS = 60000 -- offer_slot makes the message due sooner; this is for a lane that was lost

local function acquire_slot(shard, group, tier, wide)
  local lanes = shard.prefix .. ":places:" .. wide
  local in_flight = try_read("ZCARD", lanes) and redis.call("ZCOUNT", lanes, "1", "1")
  local is_paused = redis.call("HEXISTS", shard.prefix .. ":paused", wide) == 1
  if in_flight and not is_paused then
    -- In flight already: its worker has fallen silent.
    if redis.call("ZSCORE", lanes, group) == "1" then return true end
    if in_flight < (get_width(shard, wide) or 1) then
      redis.call("ZADD", lanes, "1", group)
      return true
    end
  end
  if in_flight then redis.call("ZADD", lanes, "2", group) end
  redis.call("HDEL", shard.prefix .. ":holders", group) -- of a lease that ran out
  redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_int(shard.now_ms + LATE_MS), group)
  return false
end

--@define offer_slot
-- offer_slot: give a free lane of a wide group to its next message. Started messages that wait for
-- a lane go first; returns whether there was one.
-- `places:<group>` scores each started message: 1 has a lane (in flight), 0 has none (parked, for
-- example), 2 is due and waits for a lane, 3 is halted. A started message becomes due a µs before
-- now, so that it goes before those that were never started.
-- Invariants: a paused group stays as it is; `resume` gives its lanes away.
--@include format_score
--@include try_read
--@include get_tier
--@include keep_width_if_active
--@lazy apply_hold
local function offer_slot(shard, wide)
  local prefix = shard.prefix
  local lanes = prefix .. ":places:" .. wide
  if (try_read("LLEN", prefix .. ":q:" .. wide) or 0) == 0 and not keep_width_if_active(shard, wide) then
    redis.call("HDEL", prefix .. ":prio", wide)
    return false
  end
  if redis.call("HEXISTS", prefix .. ":paused", wide) == 1 then return false end
  local late = redis.call("ZRANGE", lanes, "2", "2", "BYSCORE", "LIMIT", "0", "1")[1]
  if late then
    redis.call("ZADD", lanes, "0", late)
  elseif redis.call("EXISTS", prefix .. ":lock:" .. wide) == 1 then
    return false -- still leased since before it was wide
  end
  shard.has_freed = true
  local next, due = late or wide, format_score(late and shard.now - 0.001 or shard.now)
  if not late and shard.size.held > 0 then due = apply_hold(shard, wide, due) end
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, next), "XX", "LT", due, next)
  return late ~= nil
end

--@define release_slot
-- release_slot: take the lane back from a started message that is not in flight any more, and give it
-- to the next. `left` is 0 when the message is gone for good.
--@include try_read
--@include get_parent_group
--@include offer_slot
local function release_slot(shard, group, left, is_halted)
  local wide = get_parent_group(group)
  if not wide then return end
  local lanes = shard.prefix .. ":places:" .. wide
  if not try_read("ZCARD", lanes) then return end
  if left == 0 then
    redis.call("ZREM", lanes, group)
  else
    redis.call("ZADD", lanes, is_halted and "3" or "0", group)
  end
  offer_slot(shard, wide)
end
