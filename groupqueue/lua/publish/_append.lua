-- Validate published messages, and append them to their groups.
-- An *element* is a message as it is stored in its group's list; see common/_constants.lua. A script first *stages*
-- its elements by group, so that `append` needs only one push per group. A group's `number` is its index there.
-- A *tier* is a priority from 0 to 4, which `prio` stores by group. Each tier has a *ready set*, in which a group's
-- score is the time at which it can be claimed.

--@define validate_publish
-- Validate an external client's arguments to `publish`. Return an error message, or nil if they are valid.
--@lazy hash_group

-- An error reply must be a single line, and clients may decode it as text.
local function quote_argument(value)
  local MAX_LENGTH = 64
  local printable = string.gsub(string.sub(value, 1, MAX_LENGTH), "[^ -~]", "?")
  if #value > MAX_LENGTH then printable = printable .. "..." end
  return "'" .. printable .. "'"
end

-- Check each message's group and id, and that `tiers` has a digit for each group.
local function validate_messages(first_offset, tiers)
  local seen_groups = {}
  local seen_ids = {}
  local group_count = 0
  -- A sharded queue's second key ends in "<shard>}:#<shard count>".
  local shard, shard_count = string.match(KEYS[2] or "", "(%d+)}:#([1-9]%d*)$")
  for offset = first_offset, #ARGV, 3 do
    local group = ARGV[offset]
    local id = ARGV[offset + 1]
    if #id ~= ID_LENGTH or string.find(id, "%X") then
      return "id must be 32 hexadecimal digits without dashes, got " .. quote_argument(id)
    end
    if seen_ids[id] then return "ids must be unique, got " .. quote_argument(id) .. " twice" end
    seen_ids[id] = true
    -- An empty group repeats the previous message's group.
    if group ~= "" then
      if #group > 512 then return "group must be at most 512 bytes, got " .. #group end
      if shard then
        local correct_shard = hash_group(group) % tonumber(shard_count)
        if correct_shard ~= tonumber(shard) then
          return "group " .. quote_argument(group) .. " belongs in shard " .. correct_shard
        end
      end
      if seen_groups[group] then
        return "group " .. quote_argument(group)
          .. " appears twice; list its messages together, with an empty group for all but the first"
      end
      seen_groups[group] = true
      group_count = group_count + 1
    end
  end
  if #tiers ~= group_count or string.find(tiers, "[^0-4]") then
    return "tiers must have one digit from 0 to 4 per group, got " .. quote_argument(tiers)
  end
  return nil
end

local function validate_publish()
  local FIXED_ARGUMENTS = 4
  local publisher, sequence, arrival, tiers, first_group = unpack(ARGV, 1, FIXED_ARGUMENTS + 1)
  if #KEYS < 1 or #KEYS > 2 then return "expected 1 key (the prefix), or 2 for a sharded queue, got " .. #KEYS end
  local message_count = (#ARGV - FIXED_ARGUMENTS) / 3
  if message_count < 1 or message_count > 1000 or message_count % 1 ~= 0 then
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
  return validate_messages(FIXED_ARGUMENTS + 1, tiers)
end

--@define stage_message
-- Stage a message for `append` and return the index of its group. `staged.numbers` has these indexes by name.
--@include add_element
local function stage_message(staged, group, tier, element)
  local number = staged.numbers[group]
  if not number then
    number = #staged.groups + 1
    staged.numbers[group] = number
    staged.groups[number] = group
    staged.tiers = staged.tiers .. tier
  end
  add_element(staged.elements, number, element)
  return number
end

--@define add_element
-- Add an element to the staged group with the given index; see append.
-- Most groups get a single element, which isn't wrapped in a table.
local function add_element(elements, number, element)
  local items = elements[number]
  if not items then
    elements[number] = element
  elseif type(items) == "table" then
    table.insert(items, element)
  else
    elements[number] = { items, element }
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
local function roll_back(list_prefix, groups, elements, count)
  for number = 1, count do
    local items = elements[number]
    if type(items) ~= "table" then items = { items } end
    for index = #items, 1, -1 do redis.call("LREM", list_prefix .. groups[number], "-1", items[index]) end
  end
end

-- Push the staged messages, counting completed groups in `progress` for roll_back.
-- Return how many groups became claimable, and the number of messages that were added to each tier.
local function push_messages(shard, staged, arrival, progress)
  local groups = staged.groups
  local elements = staged.elements
  local list_prefix = shard.prefix .. ":q:"
  local stored_tiers = read("HMGET", shard.prefix .. ":prio", unpack(groups))
  local new_groups = {}
  local added_by_tier = {}
  local depths = {} -- {group, depth, …} of large groups, which are recorded for operators.
  for number, group in ipairs(groups) do
    local items = elements[number]
    local count = 1
    local length
    if type(items) == "string" then
      length = redis.call("RPUSH", list_prefix .. group, items)
    else
      count = #items
      length = redis.call("RPUSH", list_prefix .. group, unpack(items))
    end
    progress.groups = number

    local tier = stored_tiers[number]
    if IS_TIER[tier] then
      added_by_tier[tier] = (added_by_tier[tier] or 0) + count
    else
      -- The tier is missing or damaged. place_new_groups chooses one, and counts the messages.
      tier = nil
    end
    local was_empty = length == count
    if was_empty or not tier then
      new_groups[#new_groups + 1] =
        { group = group, tier = tier, count = count, was_empty = was_empty, number = number }
    end
    -- Record the depth if this push has reached or passed a multiple of the step.
    if length >= DEPTH_RECORD_STEP and length % DEPTH_RECORD_STEP < count then
      depths[#depths + 1] = group
      depths[#depths + 1] = length
    end
  end
  if #depths > 0 then record_depth(shard, depths, DEPTH_RECORD_STEP) end
  -- Widths must be set before place_new_groups. Afterwards, a free slot could make a group due although its first
  -- message holds it until later.
  if staged.widths then
    for number, width in pairs(staged.widths) do set_width(shard, groups[number], width) end
  end
  local claimable = 0
  if #new_groups > 0 then claimable = place_new_groups(shard, staged, arrival, new_groups, added_by_tier) end
  return claimable, added_by_tier
end

local function append(shard, staged, arrival)
  local groups = staged.groups
  if #groups == 0 then return 0 end
  local progress = { groups = 0 }
  -- Redis doesn't undo the writes of a script that fails, so catch the error and remove the pushed messages.
  local ok, claimable_or_error, added_by_tier = pcall(push_messages, shard, staged, arrival, progress)
  if not ok then
    local list_prefix = shard.prefix .. ":q:"
    roll_back(list_prefix, groups, staged.elements, progress.groups)
    -- If the next group's list has the wrong type, `read` raises a better error, which names the key.
    local next_group = groups[progress.groups + 1]
    if next_group then read("LLEN", list_prefix .. next_group) end
    error(claimable_or_error, 0)
  end
  for tier, count in pairs(added_by_tier) do increment(shard.prefix .. ":backlog", tier, format_int(count)) end
  return claimable_or_error
end

--@define place_new_groups
-- Add groups that were empty or have lost their tier to the ready sets, and return how many became claimable.
-- Each entry of `new_groups` has these fields:
--   group, number  the group's name, and its index in `staged`
--   tier           its stored tier. If that is nil, its new messages are counted in `added_by_tier` here
--   count          how many messages were just pushed
--   was_empty      whether it had no messages before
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
    if option then
      sum = sum + redis.call(command, key, option, unpack(values, start, stop))
    else
      sum = sum + redis.call(command, key, unpack(values, start, stop))
    end
  end
  return sum
end

-- Return the ready-set score of a new group.
local function get_initial_score(shard, staged, arrival, entry)
  -- A holding message only delays its group once it is the group's first message.
  if entry.was_empty and staged.holds then
    local holds_until_ms = staged.holds[entry.number]
    if holds_until_ms then return format_int(holds_until_ms) end
  end
  if arrival == "front" then return "0" end -- Ahead of every group that has a real due time.
  -- New groups become due in the given order, 1 µs apart, ending at the current time.
  local offset_us = #staged.groups - entry.number + (staged.later_count or 0)
  return format_score(shard.now - offset_us / 1000)
end

local function place_new_groups(shard, staged, arrival, new_groups, added_by_tier)
  local names = {}
  for index, entry in ipairs(new_groups) do names[index] = entry.group end
  local paused = read("HMGET", shard.prefix .. ":paused", unpack(names))

  -- Collect the arguments for HSET, {group, tier, …}, and for each tier's ZADD, {score, group, …}.
  local tier_fields = {}
  local members_by_tier = {}
  for index, entry in ipairs(new_groups) do
    local tier = entry.tier
    if not tier then
      if entry.was_empty then
        tier = string.sub(staged.tiers, entry.number, entry.number)
      else
        -- A group can only have messages but no tier after a manual edit. `false` says that `prio` has no
        -- usable value, so get_tier searches the ready sets.
        tier = get_tier(shard, entry.group, false)
      end
      tier_fields[#tier_fields + 1] = entry.group
      tier_fields[#tier_fields + 1] = tier
      added_by_tier[tier] = (added_by_tier[tier] or 0) + entry.count
    end
    if not members_by_tier[tier] then
      -- This only checks the key's type.
      read("ZCARD", shard.prefix .. ":ready:" .. tier)
      members_by_tier[tier] = {}
    end
    local score = "+inf" -- A paused group is never due.
    if not paused[index] then score = get_initial_score(shard, staged, arrival, entry) end
    table.insert(members_by_tier[tier], score)
    table.insert(members_by_tier[tier], entry.group)
  end

  call_in_chunks(tier_fields, "HSET", shard.prefix .. ":prio")
  local claimable = 0
  for tier, members in pairs(members_by_tier) do
    -- NX keeps the score of a group that is still in the set, such as a leased group.
    claimable = claimable + call_in_chunks(members, "ZADD", shard.prefix .. ":ready:" .. tier, "NX")
  end
  return claimable
end
