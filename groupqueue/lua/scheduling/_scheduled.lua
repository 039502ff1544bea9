-- Store scheduled messages and move them to their groups when they are due.

--@define encode_scheduled
-- encode_scheduled: a message as `scheduled:data` has it until it joins its group. The width may be nil.
local function encode_scheduled(group, tier, width, element)
  return string.format("M%s%04d%04d", tier, tonumber(width) or 0, #group) .. group .. element
end

--@define parse_scheduled_group
-- parse_scheduled_group: the group of a message as `scheduled:data` has it, see encode_scheduled.
local function parse_scheduled_group(noted)
  return string.sub(noted, 11, 10 + (tonumber(string.sub(noted, 7, 10)) or 0))
end

--@define is_scheduled_due
-- is_scheduled_due: whether a scheduled message is due and has not joined its group. For publishing, which
-- goes on when `scheduled` is of another type.
local function is_scheduled_due(shard)
  local nearest = redis.pcall("ZRANGE", shard.prefix .. ":scheduled", "0", "0", "WITHSCORES")[2]
  return nearest ~= nil and tonumber(nearest) <= shard.now_ms
end

--@define promote
-- promote: let scheduled messages that are due join their groups, in the order of their moments: as many
-- as a bounded call can. Returns the ms until the next one is due: 0 when some that are due are left, -1
-- for none.
-- Invariants: the cost does not grow with the number of scheduled messages. What could fail is checked for
-- each message first, as the script may have written already.
--@include format_int
--@include stage_message
--@include append
--@include try_read
--@include delete_scheduled
local MAX_PROMOTED, MAX_PROMOTED_BYTES = 1000, 4194304 -- about 20 ms on a slow server
local INITIAL_PROMOTE_READ_SIZE = 16 -- messages read at first, before their size is known

-- The group, tier, element and width of a scheduled message. All are nil when there is no data: the
-- message has `hold` and is in its group already, or it is gone. The tier alone is nil when the message
-- cannot join: its data is damaged, or its group's list or `wide` is of another type.
local function understood(shard, arriving, id, noted)
  if not noted then return nil end
  local tier, width, length = string.match(noted, "^M([0-4])(%d%d%d%d)(%d%d%d%d)")
  local group = string.sub(noted, 11, 10 + (tonumber(length) or 0))
  if group == "" or string.sub(noted, 11 + #group, 42 + #group) ~= id then tier = nil end
  if not arriving.numbers[group] then
    local kind = redis.call("TYPE", shard.prefix .. ":q:" .. group).ok
    if kind ~= "list" and kind ~= "none" then tier = nil end
  end
  if width == "0000" then width = nil end
  if width and not try_read("HLEN", shard.prefix .. ":wide") then tier = nil end
  return group, tier, string.sub(noted, 11 + #group), width
end

-- Lets the messages ids[from] to ids[upto] join. Returns how many bytes they have.
local function join(shard, ids, from, upto)
  local arriving = { numbers = {}, groups = {}, tiers = "", elements = {}, widths = {}, following = #ids - upto }
  local done, bytes = {}, 0
  for index, noted in ipairs(redis.call("HMGET", shard.prefix .. ":scheduled:data", unpack(ids, from, upto))) do
    local id = ids[from + index - 1]
    local group, tier, element, width = understood(shard, arriving, id, noted)
    if group and not tier then
      -- Try again in a second: an operator may have repaired it by then.
      redis.call("ZADD", shard.prefix .. ":scheduled", format_int(shard.now_ms + 1000), id)
    else
      done[#done + 1] = id
    end
    if tier then
      local at = stage_message(arriving, group, tier, element)
      if width then arriving.widths[at] = format_int(tonumber(width)) end
      bytes = bytes + #noted
    end
  end
  append(shard, arriving, "fair")
  delete_scheduled(shard, done)
  return bytes
end

local function promote(shard)
  local scheduled = shard.prefix .. ":scheduled"
  local ids = redis.call("ZRANGE", scheduled, "-inf", format_int(shard.now_ms), "BYSCORE", "LIMIT", 0, MAX_PROMOTED)
  local joined, bytes, piece = 0, 0, INITIAL_PROMOTE_READ_SIZE
  while joined < #ids and bytes < MAX_PROMOTED_BYTES do
    local upto = math.min(#ids, joined + piece)
    bytes, joined = bytes + join(shard, ids, joined + 1, upto), upto
    piece = math.max(1, math.floor((MAX_PROMOTED_BYTES - bytes) * joined / math.max(1, bytes)))
  end
  -- `claim` skips tiers that were empty when the shard was opened.
  for tier = 0, joined > 0 and 4 or -1 do shard.size["ready:" .. tier] = 1 end
  local nearest = redis.call("ZRANGE", scheduled, 0, 0, "WITHSCORES")[2]
  return nearest and math.max(0, tonumber(nearest) - shard.now_ms) or -1
end

--@define promote_before_publish
-- promote_before_publish: let scheduled messages that are due join their groups before others are published, which must
-- not overtake them. Returns whether more are due than could join: then what is published now has to wait
-- behind them, see defer_messages.
-- While a key is of another type nothing joins: claims name the key, and publishing goes on.
--@include open_shard
--@include promote
--@include wake_worker
local function promote_before_publish(shard)
  local has_valid_header, opened = pcall(open_shard, shard.prefix, { "prio", "paused", "scheduled", "scheduled:data",
    "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
  if not has_valid_header then return false end
  local next_ms = promote(opened)
  shard.flags = opened.flags
  wake_worker(shard)
  return next_ms == 0
end

--@define defer_messages
-- defer_messages: have messages join their groups behind scheduled ones that are due and could not join yet, as
-- if they were scheduled for now. Takes `groups`, `tiers` and `elements` as `append` does.
-- Invariants: their order, by moments a µs apart. The types of `scheduled` and `scheduled:data` were checked.
--@include format_score
--@include encode_scheduled
--@lazy mark_for_migration
local function defer_messages(shard, arriving)
  local count = 0
  for number, group in ipairs(arriving.groups) do
    local those, tier = arriving.elements[number], string.sub(arriving.tiers, number, number)
    for _, element in ipairs(type(those) == "table" and those or { those }) do
      local id = string.sub(element, 1, 32)
      redis.call("ZADD", shard.prefix .. ":scheduled", format_score(shard.now + count / 1000), id)
      redis.call("HSET", shard.prefix .. ":scheduled:data", id, encode_scheduled(group, tier, nil, element))
      if shard.move then mark_for_migration(shard, group, "scheduled " .. id, format_score(shard.now + count / 1000)) end
      count = count + 1
    end
  end
end

--@define delete_scheduled
-- delete_scheduled: delete the records of messages that are not scheduled any more.
local function delete_scheduled(shard, ids)
  if #ids == 0 then return end
  redis.call("ZREM", shard.prefix .. ":scheduled", unpack(ids))
  redis.call("HDEL", shard.prefix .. ":scheduled:data", unpack(ids))
  -- pcall, since `promote` has not checked this key's type and must not fail half-way.
  redis.pcall("HDEL", shard.prefix .. ":scheduled:dedup", unpack(ids))
  if shard.size.held > 0 then redis.call("HDEL", shard.prefix .. ":scheduled:held", unpack(ids)) end
end

--@define is_held
-- is_held: tell whether a message was published with `hold` and is not due yet.
local function is_held(shard, element)
  local id = string.sub(element, 1, 32)
  if shard.size.held == 0 or redis.call("HEXISTS", shard.prefix .. ":scheduled:held", id) == 0 then
    return false
  end
  return tonumber(redis.call("ZSCORE", shard.prefix .. ":scheduled", id) or "0") > shard.now_ms
end

--@define apply_hold
-- apply_hold: when a group is due, given when it would be: a head that was published with `hold`
-- keeps its group waiting until its own moment, unless the group is being dead-lettered.
--@include has_flag
--@include try_read
local function apply_hold(shard, group, due)
  local prefix = shard.prefix
  if shard.size.held == 0 then return due end
  local head = try_read("LINDEX", prefix .. ":q:" .. group, 0)
  local id = head and string.sub(head, 1, 32)
  if not id or redis.call("HEXISTS", prefix .. ":scheduled:held", id) == 0 then return due end
  if has_flag(shard, "doomed") and redis.call("HEXISTS", prefix .. ":doomed", group) == 1 then return due end
  local moment = redis.call("ZSCORE", prefix .. ":scheduled", id)
  return moment and tonumber(moment) > tonumber(due) and moment or due
end
