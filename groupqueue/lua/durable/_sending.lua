-- Verify the groups of a durable send, and assign positions to its messages.
--
-- After a loss, a new message must not overtake the lost messages of its group. So the sender names the group's
-- earlier rows, and the shard only appends to the group if it has them. Each stored message gets a position, which is
-- a time in µs that increases within its group. The sender then moves the row from the outbox table to the kept rows
-- or, to save that write, leaves it pending for the relay.
-- Message indexes, such as `message.number`, start at 0.
--
-- A position that replaces an unusable one is stored with a leading zero, which parse_kept ignores. Such a position
-- doesn't show the order in which the shard has stored the messages.

--@define verify_tails
-- Return the state of a durable send. `tails` is a list of these items, separated by spaces:
--   "?"                                first, if the sender asks to leave its rows pending
--   "<message index>:<id>:<position>"  the tail of that message's group, which is its last kept row
--   "<message index>+<id>"             a predecessor: a pending row of that group that precedes the call's messages
-- The state has these fields:
--   broken     the groups that lack earlier messages, and so must not be appended to
--   outdated   the broken groups for which the sender must start again, and send the predecessors too
--   last       by group, the position of its tail or last predecessor
--   positions  by id, the stored positions
--   replaced   by id, whether that position has replaced another
--   known      the indexes of the messages whose ids are kept, and which must not be stored again
--   may_leave  whether the rows may stay pending
--@include read
--@include is_intact
--@include parse_kept
--@include has_flag
local MAX_IDS_WITHOUT_RELAY = 1000

-- Return whether the sender may leave its rows pending, because they are likely to be deleted soon.
local function may_leave_rows(shard, database, messages)
  -- Messages that can't run would accumulate as pending rows. The flag "topics" means that a topic is paused.
  if has_flag(shard, "stopped") or has_flag(shard, "topics") then return false end
  if shard.size.paused > 0 then
    for _, message in ipairs(messages) do
      if redis.call("HEXISTS", shard.prefix .. ":paused", message.group) == 1 then return false end
    end
  end
  -- Without a relay, nothing would delete the rows, so limit their number.
  local has_relay = redis.call("EXISTS", shard.prefix .. ":relay:" .. database) == 1
  return has_relay or read("HLEN", shard.prefix .. ":kept:" .. database) < MAX_IDS_WITHOUT_RELAY
end

-- Fill in `send.positions`, `send.replaced` and `send.known` for the messages that an earlier call has stored.
local function read_positions(shard, database, send, messages)
  local ids = {}
  for index, message in ipairs(messages) do ids[index] = message.id end
  for index, value in ipairs(read("HMGET", shard.prefix .. ":kept:" .. database, unpack(ids))) do
    if value then
      local message = messages[index]
      local position = parse_kept(message.id, value)
      -- A task that was cancelled before it was sent has no place in its group, so its row is deleted instead of kept.
      -- A position could put it ahead of earlier rows, which it would overtake if the cancellation were lost.
      local is_withdrawn = position == UNKNOWN_POSITION
        and redis.pcall("HGET", shard.prefix .. ":task:" .. message.id, "cancel") == "removed"
      if not is_withdrawn then send.positions[message.id] = position end
      send.replaced[message.id] = string.find(value, "^0%d") ~= nil
      send.known[#send.known + 1] = message.number
    end
  end
end

-- Mark the group of `message` as outdated, unless the predecessor `id` is stored behind the rows verified so far.
local function verify_predecessor(shard, database, send, message, id)
  local group = message.group
  local value = redis.call("HGET", shard.prefix .. ":kept:" .. database, id)
  local position = UNKNOWN_POSITION -- This is 0, so a missing predecessor is never in order.
  if value then position = parse_kept(id, value) end
  local is_stored_in_order = position > (send.last[group] or 0)
  -- A message must not stay pending behind a scheduled predecessor. After a loss, the predecessor could be due, and
  -- be stored ahead of the message.
  local is_scheduled = shard.size.scheduled > 0 and redis.call("ZSCORE", shard.prefix .. ":scheduled", id)
  -- A message that is already stored may be ahead of its predecessor.
  local may_be_overtaken = send.positions[message.id]
  -- If the sender has to keep its rows, it must keep the predecessors first, and needs their positions.
  local must_be_kept = not send.may_leave
  if must_be_kept or not is_stored_in_order or is_scheduled or may_be_overtaken then
    send.broken[group] = true
    send.outdated[group] = true
  end
  send.last[group] = position
end

local function verify_tails(shard, database, messages, tails)
  local send = { broken = {}, outdated = {}, last = {}, positions = {}, replaced = {}, known = {}, may_leave = false }
  read("HLEN", shard.prefix .. ":meta") -- Check the key's type.
  -- A group is broken unless the shard has its tail at the same position, and isn't still restoring the group.
  for number, id, position in string.gmatch(tails, "(%d+):(%x+):(%d+)") do
    local group = messages[tonumber(number) + 1].group
    send.last[group] = tonumber(position)
    send.broken[group] = not is_intact(shard, database, id, tonumber(position))
  end
  read_positions(shard, database, send, messages)
  local asks_to_leave = string.sub(tails, 1, 1) == "?"
  if asks_to_leave then send.may_leave = may_leave_rows(shard, database, messages) end
  -- The predecessors come last, because verify_predecessor needs `last`, `positions` and `may_leave`.
  for number, id in string.gmatch(tails, "(%d+)%+(%x+)") do
    local message = messages[tonumber(number) + 1]
    if not send.broken[message.group] then verify_predecessor(shard, database, send, message, id) end
  end
  return send
end

--@define keep_messages
-- Record the ids of a durable send, and return {position, due time in ms or 0, …} for all of its messages. The
-- position is 0 if a message wasn't stored by a durable send, -1 if its group is broken, and -2 if it is outdated.
-- Invariants: new messages follow the stored ones. A position is above that of the group's tail.
--@include add_database
--@include format_kept
--@lazy mark_for_migration

-- Give a position to each new message, and to each stored message whose position is unusable.
local function assign_positions(shard, database, send, messages, new_messages)
  local highest = {} -- By group, the highest position among this call's messages.
  local taken = {} -- By group, the set of these positions.
  local unplaced = {} -- The messages that need a position, in order.
  local has_unplaced = {} -- The set of their groups.
  local last_replaced = {} -- By group, the last position so far that an earlier call has replaced.
  -- Find the stored messages whose positions are unusable.
  for _, message in ipairs(messages) do
    local group = message.group
    local position = send.positions[message.id]
    if position and not send.broken[group] then
      taken[group] = taken[group] or {}
      -- A row can only be kept behind its group's tail. This also replaces UNKNOWN_POSITION.
      local is_too_low = position <= (send.last[group] or 0)
      -- Senders that ignore each other's rows get equal positions if the clock has gone back.
      local is_taken = taken[group][position]
      -- The call that replaced an earlier message's position may have ended before this message.
      local is_overtaking = position < (last_replaced[group] or 0)
      if send.replaced[message.id] then last_replaced[group] = position end
      if is_too_low or is_taken or is_overtaking then has_unplaced[group] = true end
      -- A new position is the highest, so the group's following messages need new ones too, to stay behind it.
      if has_unplaced[group] then unplaced[#unplaced + 1] = message end
      taken[group][position] = true
      highest[group] = math.max(highest[group] or 0, position)
    end
  end
  for _, message in ipairs(new_messages) do unplaced[#unplaced + 1] = message end
  if #unplaced == 0 then return end

  local fields = {} -- The arguments of HSET: {id, value, …}.
  for _, message in ipairs(unplaced) do
    local group = message.group
    -- A position follows the group's other positions, and is at least the current time.
    local position = math.max(highest[group] or 0, send.last[group] or 0) + 1
    if position < shard.now_us then position = shard.now_us end
    highest[group] = position
    local value = format_kept(message.id, position, group)
    local is_replacement = send.positions[message.id] ~= nil
    if is_replacement then value = "0" .. value end
    send.positions[message.id] = position
    fields[#fields + 1] = message.id
    fields[#fields + 1] = value
    -- During resharding, the id must move with its group. "+inf" moves it after the group's messages.
    if shard.move then mark_for_migration(shard, group, "kept " .. message.id, "+inf") end
  end
  add_database(shard, database)
  redis.call("HSET", shard.prefix .. ":kept:" .. database, unpack(fields))
end

local function keep_messages(shard, database, send, messages, new_messages)
  local NOT_STORED = 0
  local BROKEN = -1
  local OUTDATED = -2
  assign_positions(shard, database, send, messages, new_messages)
  local reply = {}
  for _, message in ipairs(messages) do
    local position = send.positions[message.id] or NOT_STORED
    if send.outdated[message.group] then
      position = OUTDATED
    elseif send.broken[message.group] then
      position = BROKEN
    end
    local due_ms = 0
    if message.due_ms then
      -- If an earlier call has scheduled the message, that due time applies.
      local stored_due = redis.call("ZSCORE", shard.prefix .. ":scheduled", message.id)
      due_ms = math.floor(tonumber(stored_due or message.due_ms))
    end
    reply[#reply + 1] = position
    reply[#reply + 1] = due_ms
  end
  return reply
end
