-- Place groups in the ready sets, look up their messages and delete their state.

--@define get_tier
-- get_tier: the tier of a group, as text. `known` is what `prio` says, if the caller has read it. If that
-- is no tier, the ready sets are searched for the group, so that it never gets into a second one.
--@include read
local TIERS = { "4", "3", "2", "1", "0" }

local function get_tier(shard, group, known)
  local tier = known
  if tier == nil then tier = redis.call("HGET", shard.prefix .. ":prio", group) end
  if tier and string.match(tier, "^[0-4]$") then return tier end
  for _, candidate in ipairs(TIERS) do
    if read("ZSCORE", shard.prefix .. ":ready:" .. candidate, group) then return candidate end
  end
  return "0"
end

--@define place_groups
-- place_groups: put groups in line after a change: those with messages into their tier's ready set
-- at their due moment, drained ones out of every record.
-- Takes rows {{group, tier, due (text), messages left}, …}; a paused group's due moment is +inf.
--@lazy apply_hold
--@include has_flag
--@lazy keep_width_if_active
--@lazy release_slot
local function place_groups(shard, rows)
  local prefix = shard.prefix
  local ready, drained, forgotten, held = {}, {}, {}, {}
  for _, row in ipairs(rows) do
    local group, tier, due = row[1], row[2], row[3]
    if row[4] == 0 then
      drained[tier] = drained[tier] or {}
      table.insert(drained[tier], group)
      if not has_flag(shard, "wide") or not keep_width_if_active(shard, group) then table.insert(forgotten, group) end
    else
      if shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group) == 1 then
        due = "+inf"
        held[group] = true
      elseif shard.size.held > 0 then
        due = apply_hold(shard, group, due)
      end
      local members = ready[tier] or {}
      ready[tier] = members
      members[#members + 1], members[#members + 2] = due, group
    end
  end
  for tier, members in pairs(ready) do
    redis.call("ZADD", prefix .. ":ready:" .. tier, unpack(members))
  end
  for tier, groups in pairs(drained) do
    redis.call("ZREM", prefix .. ":ready:" .. tier, unpack(groups))
  end
  if #forgotten > 0 then redis.call("HDEL", prefix .. ":prio", unpack(forgotten)) end
  if has_flag(shard, "wide") then
    for _, row in ipairs(rows) do release_slot(shard, row[1], row[4], held[row[1]]) end
  end
end

--@define reset_read_budget
-- reset_read_budget: set how many messages, and how many bytes of them, a call may read; see read_window.
local function reset_read_budget(shard)
  shard.may_read, shard.may_read_bytes = 2000, 4194304
end

--@define read_window
-- read_window: the first 58 bytes of each of a group's first messages, and whether the group has no more.
-- It reads a thousand at most, within `shard.may_read_bytes`, and subtracts what it has read from that and
-- from `shard.may_read`. A call reads each group once.
--@include format_int
--@include try_read
local MAX_IN_WINDOW, FIRST_READ = 1000, 16

local function read_window(shard, group)
  shard.windows = shard.windows or {}
  local known = shard.windows[group]
  if known then return known.heads, known.is_whole end
  local list, heads, piece, bytes = shard.prefix .. ":q:" .. group, {}, FIRST_READ, 0
  local depth = try_read("LLEN", list) or 0
  local upto = math.min(depth, MAX_IN_WINDOW)
  while #heads < upto and bytes < shard.may_read_bytes do
    local from = #heads
    local found = redis.call("LRANGE", list, format_int(from), format_int(math.min(upto, from + piece) - 1))
    for _, element in ipairs(found) do
      heads[#heads + 1] = string.sub(element, 1, 58)
      bytes = bytes + #element
    end
    piece = math.max(1, math.floor((shard.may_read_bytes - bytes) * #heads / math.max(1, bytes)))
  end
  shard.may_read, shard.may_read_bytes = shard.may_read - math.max(1, #heads), shard.may_read_bytes - bytes
  shard.windows[group] = { heads = heads, is_whole = #heads == depth }
  return heads, #heads == depth
end

--@define find_position
-- find_position: where a message stands in its group, 1 for the head; nil when it is not there any more.
-- What comes behind the messages that are read was published later, and ids sort by time.
--@include read_window
local function find_position(shard, group, id)
  local heads, is_whole = read_window(shard, group)
  for position, head in ipairs(heads) do
    if string.sub(head, 1, 32) == id then return position end
  end
  return not is_whole and id > string.sub(heads[#heads], 1, 32) and #heads + 1 or nil
end

--@define clear_halt
-- clear_halt: end the halt of a group whose halted head is gone. An operator's pause from before the
-- halt, which is noted behind it, stays.
local function clear_halt(shard, group)
  local key = shard.prefix .. ":paused"
  local why = shard.size.paused > 0 and redis.call("HGET", key, group)
  if not why or string.sub(why, 1, 6) ~= "halted" then return end
  local paused = string.match(why, "\n(.*)")
  if paused then
    redis.call("HSET", key, group, paused)
  else
    redis.call("HDEL", key, group)
  end
end

--@define clear_head_state
-- clear_head_state: delete the counters and errors of heads that have left their groups.
-- Only heads with failures are among `outages`, and only those with errors among `unhandled` and `details`.
-- No script checks the types of these three, so a wrong one is left to the audit.
local function clear_head_state(shard, groups)
  if #groups == 0 then return end
  redis.call("HDEL", shard.prefix .. ":attempts", unpack(groups))
  if shard.size.failures > 0 and redis.call("HDEL", shard.prefix .. ":failures", unpack(groups)) > 0 then
    redis.pcall("HDEL", shard.prefix .. ":outages", unpack(groups))
  end
  if shard.size.errors > 0 and redis.call("HDEL", shard.prefix .. ":errors", unpack(groups)) > 0 then
    redis.pcall("HDEL", shard.prefix .. ":unhandled", unpack(groups))
    redis.pcall("HDEL", shard.prefix .. ":details", unpack(groups))
  end
end

--@define clear_group_state
-- clear_group_state: delete the records of a group whose messages are gone, its lease included. What an
-- operator has set stays.
--@include clear_head_state
--@include clear_halt
--@include release_slot
--@include keep_width_if_active
--@include decrement_doomed
local function clear_group_state(shard, group, tier)
  redis.call("DEL", shard.prefix .. ":lock:" .. group, shard.prefix .. ":batch:" .. group)
  redis.call("ZREM", shard.prefix .. ":ready:" .. tier, group)
  redis.call("HDEL", shard.prefix .. ":prio", group)
  redis.call("HDEL", shard.prefix .. ":holders", group)
  clear_head_state(shard, { group })
  -- Alone they are there only after a worker of release 0.1.
  redis.pcall("HDEL", shard.prefix .. ":outages", group)
  redis.pcall("HDEL", shard.prefix .. ":unhandled", group)
  redis.pcall("HDEL", shard.prefix .. ":details", group)
  clear_halt(shard, group)
  keep_width_if_active(shard, group)
  release_slot(shard, group, 0) -- always, as editing by hand may have removed the flag `wide`
  decrement_doomed(shard, group)
end
