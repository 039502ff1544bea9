-- Parse and validate published messages, and append them to their groups.

--@define expand_arguments
-- spread: the arguments of publish_with with each option as one of its own, 11 per message. They are
-- sent as 7, since some services take at most 3,999 words per command and a call has up to 500
-- messages. Its `terms` are, with a space between them:
--   id            32 hex digits
--   tier          0..4     used if the group is new
--   expires_ms    integer or ""  from now; too old to be delivered then
--   due           "" | +delay_ms | epoch_ms   when it joins its group
--   hold          0 | 1    1: it joins its group now, which then waits until it is due
--   committed_ms  optional: the commit time of an outbox row, which replaces "now"; returned in `committed`, by id
local function expand_arguments(sent)
  local all = { committed = {}, unpack(sent, 1, 5) }
  for at = 6, #sent, 7 do
    local id, tier, expires_ms, due, hold, committed_ms =
      string.match(sent[at + 1], "^(%S*) (%S*) (%S*) (%S*) (%S*) ?(%d*)$")
    if committed_ms ~= "" then all.committed[id] = tonumber(committed_ms) end
    local to = #all
    all[to + 1], all[to + 2], all[to + 3], all[to + 4] = sent[at], tier, id, sent[at + 2]
    all[to + 5], all[to + 6], all[to + 7], all[to + 8] = expires_ms, due, hold, sent[at + 3]
    all[to + 9], all[to + 10], all[to + 11] = sent[at + 4], sent[at + 5], sent[at + 6]
  end
  return all
end

--@define parse_message
-- parse_message: a message of publish_with as a table, given the arguments as `spread` returns them.
-- In a queue with a layout a dedup key is one of its group: "<key>\255<group, if it has one>".
--@include format_int
local function parse_message(shard, sent, number, layout)
  local at, m = 6 + number * 11, {}
  m.group, m.tier, m.id, m.body = sent[at], sent[at + 1], sent[at + 2], sent[at + 3]
  local expires_ms, due = sent[at + 4], sent[at + 5]
  m.committed_ms = math.min(sent.committed[m.id] or shard.now_ms, shard.now_ms)
  m.expires = expires_ms ~= "" and string.format("%013d", m.committed_ms + tonumber(expires_ms)) or "0000000000000"
  if due ~= "" then
    m.delay_ms = string.sub(due, 1, 1) == "+" and tonumber(due)
    m.due_ms = tonumber(due) + (m.delay_ms and m.committed_ms or 0)
    if m.due_ms > shard.now_ms then m.due = m.due_ms end
  end
  m.hold, m.dedup_key, m.dedup_ms = sent[at + 6] == "1", sent[at + 7], sent[at + 8]
  if layout and m.dedup_key ~= "" then
    m.bare_key, m.dedup_key = m.dedup_key, m.dedup_key .. "\255" .. (m.group == m.id and "" or m.group)
  end
  m.by_key, m.digest = string.match(sent[at + 9], "^(%*?)(.*)$")
  m.width = sent[at + 10]
  m.element = m.id .. format_int(shard.now_ms) .. m.expires .. m.body
  return m
end

--@define validate_publish
-- validate_publish: say what is wrong with another program's arguments for `publish`, if anything.
--@lazy hash_group
local function validate_publish()
  if #KEYS < 1 or #KEYS > 2 then return "give the prefix as the key, and with shards a second key" end
  if #ARGV < 7 or #ARGV > 3004 or (#ARGV - 4) % 3 ~= 0 then
    return "give publisher, sequence, arrival and tiers, then group, id and body of 1 to 1,000 messages"
  end
  if ARGV[1] == "" then return "the publisher is empty" end
  if not string.find(ARGV[2], "^%d+$") or tonumber(ARGV[2]) >= 2 ^ 53 then
    return "the sequence must be a whole number below 2^53"
  end
  if ARGV[3] ~= "fair" and ARGV[3] ~= "front" then return "the arrival must be fair or front" end
  if ARGV[5] == "" then return "the first group is empty" end
  local groups, ids, count = {}, {}, 0
  local shard, shards = string.match(KEYS[2] or "", "(%d+)}:#([1-9]%d*)$")
  for at = 5, #ARGV, 3 do
    local group, id = ARGV[at], ARGV[at + 1]
    if #id ~= 32 or string.find(id, "%X") then return "an id must be 32 hexadecimal digits, without dashes" end
    if ids[id] then return "an id is given twice" end
    if #group > 512 then return "a group has more than 512 bytes" end
    if shard and group ~= "" and hash_group(group) % tonumber(shards) ~= tonumber(shard) then
      return "a group belongs in shard " .. hash_group(group) % tonumber(shards)
    end
    if groups[group] then return "a group is named twice: its further messages follow it with an empty text" end
    if group ~= "" then groups[group], count = true, count + 1 end
    ids[id] = true
  end
  if #ARGV[4] ~= count or string.find(ARGV[4], "[^0-4]") then
    return "the tiers must be one digit from 0 to 4 for each group"
  end
end

--@define stage_message
-- arrive: add a message to those that `append` is to put at the end of their groups. Returns the
-- group's number.
--@include add_element
local function stage_message(arriving, group, tier, element)
  local number = arriving.numbers[group]
  if not number then
    number = #arriving.groups + 1
    arriving.numbers[group], arriving.groups[number] = number, group
    arriving.tiers = arriving.tiers .. tier
  end
  add_element(arriving.elements, number, element)
  return number
end

--@define add_element
-- add_element: add to the elements that a group, given by its number, is to get; see append.
local function add_element(elements, number, element)
  local those = elements[number]
  if type(those) == "table" then
    table.insert(those, element)
  else
    elements[number] = those and { those, element } or element
  end
end

--@define append
-- append: put messages at the end of their groups. `arriving` has
--   groups    the groups, numbered in the order of their first message
--   tiers     a digit per group, which is used if the group is new
--   elements  by the group's number: its element, or {element, …}
--   held      by the group's number: ms before which its first element must not be delivered; or nil
--   widths    by the group's number: how many of its messages may be in flight at once, as text; or
--             nil. The caller checks the types of `wide` and of every tier before it gives any
--   following how many messages the script will append after these, or nil; new groups leave them room
--             in line
-- Returns how many groups became claimable.
-- Invariants: a group stands in one tier; a leased, parked or paused group is not disturbed. The types of
-- the groups' keys are not asked for, which saves a command per group. A push to a key that is no
-- list fails before anything else is written; then the other groups' messages are taken back, and
-- the error names the key.
--@include format_int
--@include increment
--@include read
--@lazy set_width
--@lazy place_new_groups
--@lazy record_depth
local MANY = 200 -- groups are noted as large with so many messages, and with each further so many
local IS_TIER = { ["0"] = true, ["1"] = true, ["2"] = true, ["3"] = true, ["4"] = true }

-- Takes the messages back that the first `upto` groups were given, the last message first.
local function take_back(list, groups, elements, upto)
  for number = 1, upto do
    local those = type(elements[number]) == "table" and elements[number] or { elements[number] }
    for index = #those, 1, -1 do redis.call("LREM", list .. groups[number], "-1", those[index]) end
  end
end

-- Counts in `given` the groups that have got their messages, for take_back.
local function give(shard, arriving, arrival, given)
  local groups, elements, list = arriving.groups, arriving.elements, shard.prefix .. ":q:"
  local tiers, new, added, deep = read("HMGET", shard.prefix .. ":prio", unpack(groups)), {}, {}, {}
  for number, group in ipairs(groups) do
    local those, tier, count, length = elements[number], tiers[number], 1, nil
    if type(those) == "string" then
      length = redis.call("RPUSH", list .. group, those)
    else
      count = #those
      length = redis.call("RPUSH", list .. group, unpack(those))
    end
    given.groups = number
    if not IS_TIER[tier] then tier = nil end
    if length == count or not tier then
      new[#new + 1] = { group = group, tier = tier, count = count, was_empty = length == count, number = number }
    end
    if tier then added[tier] = (added[tier] or 0) + count end
    if length >= MANY and length % MANY < count then deep[#deep + 1], deep[#deep + 2] = group, length end
  end
  if deep[1] then record_depth(shard, deep, MANY) end
  -- Before place_new_groups: a free lane must not make a group due whose new head is to hold it.
  for number, width in pairs(arriving.widths or {}) do set_width(shard, groups[number], width) end
  return new[1] and place_new_groups(shard, arriving, arrival, new, added) or 0, added
end

local function append(shard, arriving, arrival)
  local groups, list, given = arriving.groups, shard.prefix .. ":q:", { groups = 0 }
  if #groups == 0 then return 0 end
  local is_done, told, added = pcall(give, shard, arriving, arrival, given)
  if not is_done then
    take_back(list, groups, arriving.elements, given.groups)
    if groups[given.groups + 1] then read("LLEN", list .. groups[given.groups + 1]) end -- it names the key
    error(told, 0)
  end
  for tier, count in pairs(added) do increment(shard.prefix .. ":backlog", tier, format_int(count)) end
  return told
end

--@define place_new_groups
-- place_new_groups: put groups in line that had no messages, or have lost their tier; see append.
-- Takes {{group, tier if one is noted, count, was_empty, number}, …}. For groups without a noted tier it
-- adds the number of new messages to `added[tier]`. Returns how many groups became claimable.
-- Invariants: the types of all keys are checked before the first write.
--@include format_int
--@include read
--@include format_score
--@lazy get_tier

-- Sends a command with at most a thousand values at a time, the bound for `unpack`. Returns the sum of
-- the replies.
local function in_thousands(values, command, key, option)
  local sum = 0
  for from = 1, #values, 1000 do
    local upto = math.min(from + 999, #values)
    sum = sum + (option and redis.call(command, key, option, unpack(values, from, upto))
      or redis.call(command, key, unpack(values, from, upto)))
  end
  return sum
end

-- When a new group is due, as text.
local function due_moment(shard, arriving, arrival, one)
  local held_until = one.was_empty and arriving.held and arriving.held[one.number]
  if held_until then return format_int(held_until) end
  -- New groups are due in the order given, a µs apart, the last one now.
  local behind = #arriving.groups - one.number + (arriving.following or 0)
  return arrival == "front" and "0" or format_score(shard.now - behind / 1000)
end

local function place_new_groups(shard, arriving, arrival, new, added)
  local names, noted, ready, claimable = {}, {}, {}, 0
  for index, one in ipairs(new) do names[index] = one.group end
  local paused = read("HMGET", shard.prefix .. ":paused", unpack(names))
  for index, one in ipairs(new) do
    local tier = one.tier
    if not tier then
      -- A group that has messages but no tier has lost it to editing by hand.
      tier = one.was_empty and string.sub(arriving.tiers, one.number, one.number) or get_tier(shard, one.group, false)
      noted[#noted + 1], noted[#noted + 2] = one.group, tier
      added[tier] = (added[tier] or 0) + one.count
    end
    if not ready[tier] then
      read("ZCARD", shard.prefix .. ":ready:" .. tier)
      ready[tier] = {}
    end
    table.insert(ready[tier], paused[index] and "+inf" or due_moment(shard, arriving, arrival, one))
    table.insert(ready[tier], one.group)
  end
  in_thousands(noted, "HSET", shard.prefix .. ":prio")
  for tier, members in pairs(ready) do
    claimable = claimable + in_thousands(members, "ZADD", shard.prefix .. ":ready:" .. tier, "NX")
  end
  return claimable
end
