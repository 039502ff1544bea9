-- Validate published messages, and append them to their groups.

--@define validate_publish
-- Validate an external client's arguments to `publish`. Return an error message, or nil if they are valid.
--@lazy hash_group

-- An error reply must be a single line, and clients may decode it as text.
local function quote_argument(value)
  return "'" .. string.gsub(string.sub(value, 1, 64), "[^ -~]", "?") .. (#value > 64 and "...'" or "'")
end

local function validate_publish()
  local publisher, sequence, arrival, tiers, first_group = unpack(ARGV, 1, 5)
  if #KEYS < 1 or #KEYS > 2 then return "expected 1 key (the prefix), or 2 for a sharded queue, got " .. #KEYS end
  if #ARGV < 7 or #ARGV > 3004 or (#ARGV - 4) % 3 ~= 0 then
    return "expected publisher, sequence, arrival and tiers, then group, id and body for 1 to 1,000 messages, got "
      .. #ARGV .. " arguments"
  end
  if publisher == "" then return "publisher must not be empty" end
  if not string.find(sequence, "^%d+$") or tonumber(sequence) >= 2 ^ 53 then
    return "sequence must be a non-negative integer below 2^53, got " .. quote_argument(sequence)
  end
  if arrival ~= "fair" and arrival ~= "front" then
    return "arrival must be 'fair' or 'front', got " .. quote_argument(arrival)
  end
  if first_group == "" then return "the first message's group must not be empty" end
  local groups, ids, count = {}, {}, 0
  local shard, shards = string.match(KEYS[2] or "", "(%d+)}:#([1-9]%d*)$")
  for offset = 5, #ARGV, 3 do
    local group, id = ARGV[offset], ARGV[offset + 1]
    if #id ~= ID_LENGTH or string.find(id, "%X") then
      return "id must be 32 hexadecimal digits without dashes, got " .. quote_argument(id)
    end
    if ids[id] then return "ids must be unique, got " .. quote_argument(id) .. " twice" end
    if #group > 512 then return "group must be at most 512 bytes, got " .. #group end
    if shard and group ~= "" and hash_group(group) % tonumber(shards) ~= tonumber(shard) then
      return "group " .. quote_argument(group) .. " belongs in shard " .. hash_group(group) % tonumber(shards)
    end
    if groups[group] then
      return "group " .. quote_argument(group)
        .. " appears twice; list its messages together, with an empty group for all but the first"
    end
    if group ~= "" then groups[group], count = true, count + 1 end
    ids[id] = true
  end
  if #tiers ~= count or string.find(tiers, "[^0-4]") then
    return "tiers must have one digit from 0 to 4 per group, got " .. quote_argument(tiers)
  end
end

--@define stage_message
-- Stage a message for `append` and return the index of its group.
--@include add_element
local function stage_message(staged, group, tier, element)
  local number = staged.numbers[group]
  if not number then
    number = #staged.groups + 1
    staged.numbers[group], staged.groups[number] = number, group
    staged.tiers = staged.tiers .. tier
  end
  add_element(staged.elements, number, element)
  return number
end

--@define add_element
-- Add an element to the staged group with the given index; see append.
local function add_element(elements, number, element)
  local items = elements[number]
  if type(items) == "table" then
    table.insert(items, element)
  else
    elements[number] = items and { items, element } or element
  end
end

--@define append
-- Append messages to their groups and return how many groups became claimable. `staged` has these fields:
--   groups       the group names, in order of their first message
--   tiers        one digit per group, used if the group is new
--   elements     by group index, an element or {element, …}
--   holds        optional; by group index, the earliest delivery time of its first element in ms
--   widths       optional; by group index, the concurrency limit as a string. The caller must first
--                type-check `wide` and all ready sets
--   later_count  optional; how many messages the script appends afterwards, so that new groups sort before
--                them
-- Invariants: a group is in exactly one tier. Leased, parked and paused groups keep their scores. To save a
-- command per group, lists are not type-checked in advance. A push to a key of the wrong type fails before
-- any other state is written; earlier pushes are then rolled back and the error names the key.
--@include format_int
--@include increment
--@include read
--@lazy set_width
--@lazy place_new_groups
--@lazy record_depth
local DEPTH_RECORD_STEP = 200 -- A group's depth is recorded each time it reaches a multiple of this.
local IS_TIER = { ["0"] = true, ["1"] = true, ["2"] = true, ["3"] = true, ["4"] = true }

-- Remove the messages pushed to the first `count` groups, newest first.
local function roll_back(list, groups, elements, count)
  for number = 1, count do
    local items = type(elements[number]) == "table" and elements[number] or { elements[number] }
    for index = #items, 1, -1 do redis.call("LREM", list .. groups[number], "-1", items[index]) end
  end
end

-- Push the staged messages, counting completed groups in `progress` for roll_back.
local function push_messages(shard, staged, arrival, progress)
  local groups, elements, list = staged.groups, staged.elements, shard.prefix .. ":q:"
  local tiers, new_groups, added, depths = read("HMGET", shard.prefix .. ":prio", unpack(groups)), {}, {}, {}
  for number, group in ipairs(groups) do
    local items, tier, count, length = elements[number], tiers[number], 1, nil
    if type(items) == "string" then
      length = redis.call("RPUSH", list .. group, items)
    else
      count = #items
      length = redis.call("RPUSH", list .. group, unpack(items))
    end
    progress.groups = number
    if not IS_TIER[tier] then tier = nil end
    if length == count or not tier then
      new_groups[#new_groups + 1] =
        { group = group, tier = tier, count = count, was_empty = length == count, number = number }
    end
    if tier then added[tier] = (added[tier] or 0) + count end
    if length >= DEPTH_RECORD_STEP and length % DEPTH_RECORD_STEP < count then
      depths[#depths + 1], depths[#depths + 2] = group, length
    end
  end
  if depths[1] then record_depth(shard, depths, DEPTH_RECORD_STEP) end
  -- Must precede place_new_groups, or a free slot could make a group with a holding head due.
  for number, width in pairs(staged.widths or {}) do set_width(shard, groups[number], width) end
  return new_groups[1] and place_new_groups(shard, staged, arrival, new_groups, added) or 0, added
end

local function append(shard, staged, arrival)
  local groups, list, progress = staged.groups, shard.prefix .. ":q:", { groups = 0 }
  if #groups == 0 then return 0 end
  local ok, result, added = pcall(push_messages, shard, staged, arrival, progress)
  if not ok then
    roll_back(list, groups, staged.elements, progress.groups)
    -- Raises an error naming the key.
    if groups[progress.groups + 1] then read("LLEN", list .. groups[progress.groups + 1]) end
    error(result, 0)
  end
  for tier, count in pairs(added) do increment(shard.prefix .. ":backlog", tier, format_int(count)) end
  return result
end

--@define place_new_groups
-- Add groups that were empty or have lost their tier to the ready sets, and return how many became claimable.
-- `new_groups` is {{group, stored tier if any, count, was_empty, number}, …}. New messages of groups without
-- a stored tier are counted in `added[tier]`.
-- Invariants: all keys are type-checked before the first write.
--@include format_int
--@include read
--@include format_score
--@lazy get_tier

-- Run a command in chunks of 1,000 values, the limit for `unpack`, and return the sum of the replies.
local function call_in_chunks(values, command, key, option)
  local sum = 0
  for start = 1, #values, 1000 do
    local stop = math.min(start + 999, #values)
    sum = sum + (option and redis.call(command, key, option, unpack(values, start, stop))
      or redis.call(command, key, unpack(values, start, stop)))
  end
  return sum
end

-- Return the ready-set score of a new group.
local function get_initial_score(shard, staged, arrival, entry)
  local holds_until = entry.was_empty and staged.holds and staged.holds[entry.number]
  if holds_until then return format_int(holds_until) end
  -- New groups become due in the given order, 1 µs apart, ending at the current time.
  local offset_us = #staged.groups - entry.number + (staged.later_count or 0)
  return arrival == "front" and "0" or format_score(shard.now - offset_us / 1000)
end

local function place_new_groups(shard, staged, arrival, new_groups, added)
  local names, tier_fields, ready, claimable = {}, {}, {}, 0
  for index, entry in ipairs(new_groups) do names[index] = entry.group end
  local paused = read("HMGET", shard.prefix .. ":paused", unpack(names))
  for index, entry in ipairs(new_groups) do
    local tier = entry.tier
    if not tier then
      -- A group can only have messages but no tier after a manual edit.
      tier = entry.was_empty and string.sub(staged.tiers, entry.number, entry.number)
        or get_tier(shard, entry.group, false)
      tier_fields[#tier_fields + 1], tier_fields[#tier_fields + 2] = entry.group, tier
      added[tier] = (added[tier] or 0) + entry.count
    end
    if not ready[tier] then
      read("ZCARD", shard.prefix .. ":ready:" .. tier)
      ready[tier] = {}
    end
    table.insert(ready[tier], paused[index] and "+inf" or get_initial_score(shard, staged, arrival, entry))
    table.insert(ready[tier], entry.group)
  end
  call_in_chunks(tier_fields, "HSET", shard.prefix .. ":prio")
  for tier, members in pairs(ready) do
    claimable = claimable + call_in_chunks(members, "ZADD", shard.prefix .. ":ready:" .. tier, "NX")
  end
  return claimable
end
