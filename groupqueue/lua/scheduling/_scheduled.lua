-- Store scheduled messages and move them to their groups when they are due.

--@define encode_scheduled
-- Encode a message for `scheduled:data`. `width` may be nil.
local function encode_scheduled(group, tier, width, element)
  return string.format("M%s%04d%04d", tier, tonumber(width) or 0, #group) .. group .. element
end

--@define parse_scheduled_group
-- Return the group name from a `scheduled:data` value; see encode_scheduled.
local function parse_scheduled_group(data)
  return string.sub(data, 11, 10 + (tonumber(string.sub(data, 7, 10)) or 0))
end

--@define is_scheduled_due
-- Return whether a due scheduled message is awaiting promotion. A wrong key type is ignored so that it does
-- not block publishing.
local function is_scheduled_due(shard)
  local earliest = redis.pcall("ZRANGE", shard.prefix .. ":scheduled", "0", "0", "WITHSCORES")[2]
  return earliest ~= nil and tonumber(earliest) <= shard.now_ms
end

--@define promote
-- Move a bounded number of due scheduled messages to their groups, earliest first. Return the ms until the
-- next one is due: 0 if due messages remain, -1 if none are scheduled.
-- Invariants: the cost does not depend on the number of scheduled messages. Each message is validated first,
-- because the script may already have written.
--@include format_int
--@include stage_message
--@include append
--@include try_read
--@include delete_scheduled
local MAX_PROMOTED, MAX_PROMOTED_BYTES = 1000, 4194304 -- About 20 ms on a slow server.
local INITIAL_PROMOTE_READ_SIZE = 16 -- Messages to read before their average size is known.

-- Return a scheduled message's group, tier, element and width. Return nil if it has no data, because it is
-- holding or gone. The tier is nil if the message cannot be promoted: its data is corrupt, or its group's list
-- or `wide` has the wrong type.
local function decode_scheduled(shard, staged, id, data)
  if not data then return nil end
  local tier, width, length = string.match(data, "^M([0-4])(%d%d%d%d)(%d%d%d%d)")
  local group = string.sub(data, 11, 10 + (tonumber(length) or 0))
  if group == "" or string.sub(data, 11 + #group, 42 + #group) ~= id then tier = nil end
  if not staged.numbers[group] then
    local key_type = redis.call("TYPE", shard.prefix .. ":q:" .. group).ok
    if key_type ~= "list" and key_type ~= "none" then tier = nil end
  end
  if width == "0000" then width = nil end
  if width and not try_read("HLEN", shard.prefix .. ":wide") then tier = nil end
  return group, tier, string.sub(data, 11 + #group), width
end

-- Promote ids[start] to ids[stop] and return their size in bytes.
local function promote_chunk(shard, ids, start, stop)
  local staged = { numbers = {}, groups = {}, tiers = "", elements = {}, widths = {}, later_count = #ids - stop }
  local done, bytes = {}, 0
  for index, data in ipairs(redis.call("HMGET", shard.prefix .. ":scheduled:data", unpack(ids, start, stop))) do
    local id = ids[start + index - 1]
    local group, tier, element, width = decode_scheduled(shard, staged, id, data)
    if group and not tier then
      -- Retry in a second, in case an operator has repaired it.
      redis.call("ZADD", shard.prefix .. ":scheduled", format_int(shard.now_ms + 1000), id)
    else
      done[#done + 1] = id
    end
    if tier then
      local group_index = stage_message(staged, group, tier, element)
      if width then staged.widths[group_index] = format_int(tonumber(width)) end
      bytes = bytes + #data
    end
  end
  append(shard, staged, "fair")
  delete_scheduled(shard, done)
  return bytes
end

local function promote(shard)
  local scheduled = shard.prefix .. ":scheduled"
  local ids = redis.call("ZRANGE", scheduled, "-inf", format_int(shard.now_ms), "BYSCORE", "LIMIT", 0, MAX_PROMOTED)
  local promoted, bytes, chunk_size = 0, 0, INITIAL_PROMOTE_READ_SIZE
  while promoted < #ids and bytes < MAX_PROMOTED_BYTES do
    local stop = math.min(#ids, promoted + chunk_size)
    bytes, promoted = bytes + promote_chunk(shard, ids, promoted + 1, stop), stop
    chunk_size = math.max(1, math.floor((MAX_PROMOTED_BYTES - bytes) * promoted / math.max(1, bytes)))
  end
  -- `claim` skips tiers that were empty when the shard was opened.
  for tier = 0, promoted > 0 and 4 or -1 do shard.size["ready:" .. tier] = 1 end
  local earliest = redis.call("ZRANGE", scheduled, 0, 0, "WITHSCORES")[2]
  return earliest and math.max(0, tonumber(earliest) - shard.now_ms) or -1
end

--@define promote_before_publish
-- Promote due scheduled messages so that new messages do not overtake them. Return whether some remain, in
-- which case the caller must use defer_messages.
-- If a key has the wrong type, nothing is promoted and publishing continues; claims report the error.
--@include open_shard
--@include promote
--@include wake_worker
local function promote_before_publish(shard)
  local ok, opened = pcall(open_shard, shard.prefix, { "prio", "paused", "scheduled", "scheduled:data",
    "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
  if not ok then return false end
  local next_ms = promote(opened)
  shard.flags = opened.flags
  wake_worker(shard)
  return next_ms == 0
end

--@define defer_messages
-- Schedule staged messages (see append) for now, so that they follow the due messages still awaiting
-- promotion. The caller must type-check `scheduled` and `scheduled:data`.
-- Invariants: due times are 1 µs apart, which preserves the order.
--@include format_score
--@include encode_scheduled
--@lazy mark_for_migration
local function defer_messages(shard, staged)
  local count = 0
  for number, group in ipairs(staged.groups) do
    local items, tier = staged.elements[number], string.sub(staged.tiers, number, number)
    local width = staged.widths and staged.widths[number]
    for _, element in ipairs(type(items) == "table" and items or { items }) do
      local id = string.sub(element, 1, ID_LENGTH)
      redis.call("ZADD", shard.prefix .. ":scheduled", format_score(shard.now + count / 1000), id)
      redis.call("HSET", shard.prefix .. ":scheduled:data", id, encode_scheduled(group, tier, width, element))
      if shard.move then
        mark_for_migration(shard, group, "scheduled " .. id, format_score(shard.now + count / 1000))
      end
      count = count + 1
    end
  end
end

--@define delete_scheduled
-- Delete the scheduling records of the given messages.
local function delete_scheduled(shard, ids)
  if #ids == 0 then return end
  redis.call("ZREM", shard.prefix .. ":scheduled", unpack(ids))
  redis.call("HDEL", shard.prefix .. ":scheduled:data", unpack(ids))
  -- Use pcall because `promote` does not type-check this key and has already written.
  redis.pcall("HDEL", shard.prefix .. ":scheduled:dedup", unpack(ids))
  if shard.size.holding > 0 then redis.call("HDEL", shard.prefix .. ":scheduled:held", unpack(ids)) end
end

--@define is_holding
-- Return whether a message was published with `hold` and is not due yet.
local function is_holding(shard, element)
  local id = string.sub(element, 1, ID_LENGTH)
  if shard.size.holding == 0 or redis.call("HEXISTS", shard.prefix .. ":scheduled:held", id) == 0 then
    return false
  end
  return tonumber(redis.call("ZSCORE", shard.prefix .. ":scheduled", id) or "0") > shard.now_ms
end

--@define apply_hold
-- Return `due`, or the due time of the group's holding head if that is later. Holds are ignored while the group
-- is being dead-lettered.
--@include has_flag
--@include try_read
local function apply_hold(shard, group, due)
  local prefix = shard.prefix
  if shard.size.holding == 0 then return due end
  local head = try_read("LINDEX", prefix .. ":q:" .. group, 0)
  local id = head and string.sub(head, 1, ID_LENGTH)
  if not id or redis.call("HEXISTS", prefix .. ":scheduled:held", id) == 0 then return due end
  if has_flag(shard, "doomed") and redis.call("HEXISTS", prefix .. ":doomed", group) == 1 then return due end
  local holds_until = redis.call("ZSCORE", prefix .. ":scheduled", id)
  return holds_until and tonumber(holds_until) > tonumber(due) and holds_until or due
end
