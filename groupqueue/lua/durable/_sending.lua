-- Verify the groups of a durable send, and assign positions to its messages.

--@define verify_tails
-- Return the state of a durable send. `tails` has "<message index>:<id>:<position>" for each group that has kept
-- rows, and "<message index>+<id>" for each predecessor, a pending row that comes before the call's messages.
-- Messages whose ids are kept are added to `relayed`, the table of those that must not be stored again.
--   broken     the groups that lack earlier messages, and so must not be appended to
--   outdated   those of them whose predecessors must be sent too
--   last       by group, the position of its tail or last predecessor
--   positions  by id, the stored positions
--   known      the indexes of the messages whose ids are kept
--   may_leave  whether the rows may stay pending, which the sender asks for by starting `tails` with "?"
--@include read
--@include is_intact
--@include parse_kept
--@include has_flag
local MAX_IDS_WITHOUT_RELAY = 1000

local function may_leave_rows(shard, database, messages)
  if has_flag(shard, "stopped") or has_flag(shard, "topics") then return false end
  for _, message in ipairs(shard.size.paused > 0 and messages or {}) do
    if redis.call("HEXISTS", shard.prefix .. ":paused", message.group) == 1 then return false end
  end
  return redis.call("EXISTS", shard.prefix .. ":relay:" .. database) == 1
    or read("HLEN", shard.prefix .. ":kept:" .. database) < MAX_IDS_WITHOUT_RELAY
end

local function verify_predecessor(shard, database, send, message, id)
  local group, value = message.group, redis.call("HGET", shard.prefix .. ":kept:" .. database, id)
  local position = value and parse_kept(id, value) or 0
  local is_scheduled = shard.size.scheduled > 0 and redis.call("ZSCORE", shard.prefix .. ":scheduled", id)
  -- A message that is already stored may be ahead of its predecessor.
  if not send.may_leave or position <= (send.last[group] or 0) or is_scheduled or send.positions[message.id] then
    send.broken[group], send.outdated[group] = true, true
  end
  send.last[group] = position
end

local function verify_tails(shard, database, messages, tails, relayed)
  local send, ids = { broken = {}, outdated = {}, last = {}, positions = {}, known = {} }, {}
  read("HLEN", shard.prefix .. ":meta")
  for number, id, position in string.gmatch(tails, "(%d+):(%x+):(%d+)") do
    local group = messages[tonumber(number) + 1].group
    send.last[group] = tonumber(position)
    send.broken[group] = not is_intact(shard, database, id, tonumber(position))
  end
  for index, message in ipairs(messages) do ids[index] = message.id end
  for index, value in ipairs(read("HMGET", shard.prefix .. ":kept:" .. database, unpack(ids))) do
    if value then
      relayed[ids[index]], send.positions[ids[index]] = true, parse_kept(ids[index], value)
      send.known[#send.known + 1] = index - 1
    end
  end
  send.may_leave = string.sub(tails, 1, 1) == "?" and may_leave_rows(shard, database, messages)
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
local function keep_messages(shard, database, send, messages, new_messages)
  local last, positions, fields, unplaced = {}, send.positions, {}, {}
  for _, message in ipairs(messages) do
    local group, position = message.group, positions[message.id]
    if position and not send.broken[group] then
      if position <= (send.last[group] or 0) then unplaced[#unplaced + 1] = message end
      last[group] = math.max(last[group] or 0, position)
    end
  end
  for _, list in ipairs({ unplaced, new_messages }) do
    for _, message in ipairs(list) do
      local id, group = message.id, message.group
      last[group] = math.max(shard.now_us - 1, last[group] or 0, send.last[group] or 0) + 1
      positions[id] = last[group]
      fields[#fields + 1], fields[#fields + 2] = id, format_kept(id, last[group], group)
      if shard.move then mark_for_migration(shard, group, "kept " .. id, "+inf") end
    end
  end
  if fields[1] then
    add_database(shard, database)
    redis.call("HSET", shard.prefix .. ":kept:" .. database, unpack(fields))
  end
  local reply = {}
  for index, message in ipairs(messages) do
    local due = message.due_ms and (redis.call("ZSCORE", shard.prefix .. ":scheduled", message.id) or message.due_ms)
    reply[index * 2 - 1] = send.outdated[message.group] and -2 or send.broken[message.group] and -1
      or positions[message.id] or 0
    reply[index * 2] = math.floor(tonumber(due or 0))
  end
  return reply
end
