-- Store scheduled messages and move them to their groups when they are due.
--
-- `scheduled` has each message's id, scored by its due time. A message waits in one of two places:
--   - in `scheduled:data`, until it is "promoted", which appends it to its group
--   - if it was published with `hold`, inside its group, where it blocks the messages behind it. `scheduled:held`
--     maps the id of such a "holding" message to its group
--
-- A value of `scheduled:data` is "M<tier><width: 4 digits, or zeros><length of the group: 4 digits><group><element>".
-- For example, "M200000005alice<element>" is for the group "alice" in tier 2. The width is the group's concurrency
-- limit, and the element is the message as it is stored in a group, starting with its id.

--@define encode_scheduled
-- Encode a message for `scheduled:data`. `width` may be nil.
local function encode_scheduled(group, tier, width, element)
  return string.format("M%s%04d%04d", tier, tonumber(width) or 0, #group) .. group .. element
end

--@define parse_scheduled_group
-- Return the group name from a `scheduled:data` value; see encode_scheduled.
local function parse_scheduled_group(data)
  local LENGTH_START = 7
  local LENGTH_END = 10
  local length = tonumber(string.sub(data, LENGTH_START, LENGTH_END)) or 0
  return string.sub(data, LENGTH_END + 1, LENGTH_END + length)
end

--@define parse_scheduled_element
-- Return the element from a `scheduled:data` value.
--@include parse_scheduled_group
local function parse_scheduled_element(data)
  local GROUP_START = 11
  return string.sub(data, GROUP_START + #parse_scheduled_group(data))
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
-- next one is due: 0 if due messages remain, WAIT_INDEFINITELY if none are scheduled.
-- Invariants: the cost does not depend on the number of scheduled messages. Each message is validated first,
-- because the script may already have written.
--@include format_int
--@include stage_message
--@include append
--@include try_read
--@include delete_scheduled
-- These limits allow about 20 ms of work on a slow server.
local MAX_PROMOTED = 1000
local MAX_PROMOTED_BYTES = 4194304
local INITIAL_PROMOTE_READ_SIZE = 16 -- Messages to read before their average size is known.
local PROMOTE_RETRY_MS = 1000

-- Add a scheduled message to `staged`. Return false if its data is corrupt, or a key that it needs has the wrong type.
local function stage_scheduled(shard, staged, id, data)
  local GROUP_START = 11
  local tier, width, group_length = string.match(data, "^M([0-4])(%d%d%d%d)(%d%d%d%d)")
  if not tier then return false end
  local element_start = GROUP_START + tonumber(group_length)
  local group = string.sub(data, GROUP_START, element_start - 1)
  local element = string.sub(data, element_start)
  local is_corrupt = group == "" or string.sub(element, 1, ID_LENGTH) ~= id
  if is_corrupt then return false end

  if not staged.numbers[group] then -- The first message of its group.
    local key_type = redis.call("TYPE", shard.prefix .. ":q:" .. group).ok
    if key_type ~= "list" and key_type ~= "none" then return false end
  end
  local has_width = width ~= "0000"
  if has_width and not try_read("HLEN", shard.prefix .. ":wide") then return false end

  local group_index = stage_message(staged, group, tier, element)
  if has_width then staged.widths[group_index] = format_int(tonumber(width)) end
  return true
end

-- Promote ids[start] to ids[stop] and return their size in bytes.
local function promote_chunk(shard, ids, start, stop)
  -- Collect the messages by group; see `append`. `later_count` keeps new groups ahead of those of later chunks.
  local staged = { numbers = {}, groups = {}, tiers = "", elements = {}, widths = {}, later_count = #ids - stop }
  local done = {}
  local bytes = 0
  for index, data in ipairs(redis.call("HMGET", shard.prefix .. ":scheduled:data", unpack(ids, start, stop))) do
    local id = ids[start + index - 1]
    if not data then -- The message is gone, or is a holding message and therefore already in its group.
      done[#done + 1] = id
    else
      local is_staged = stage_scheduled(shard, staged, id, data)
      if is_staged then
        done[#done + 1] = id
        bytes = bytes + #data
      else
        -- Try again later, in case an operator has repaired the damage.
        redis.call("ZADD", shard.prefix .. ":scheduled", format_int(shard.now_ms + PROMOTE_RETRY_MS), id)
      end
    end
  end
  append(shard, staged, "fair")
  delete_scheduled(shard, done)
  return bytes
end

local function promote(shard)
  local scheduled = shard.prefix .. ":scheduled"
  local ids = redis.call("ZRANGE", scheduled, "-inf", format_int(shard.now_ms), "BYSCORE", "LIMIT", 0, MAX_PROMOTED)
  local promoted = 0
  local bytes = 0
  local chunk_size = INITIAL_PROMOTE_READ_SIZE
  while promoted < #ids and bytes < MAX_PROMOTED_BYTES do
    local stop = math.min(#ids, promoted + chunk_size)
    bytes = bytes + promote_chunk(shard, ids, promoted + 1, stop)
    promoted = stop
    -- Next, read as many messages of the average size as the limit has room for.
    local spare_bytes = MAX_PROMOTED_BYTES - bytes
    chunk_size = math.max(1, math.floor(spare_bytes * promoted / math.max(1, bytes)))
  end
  if promoted > 0 then
    -- `claim` would skip the tiers that were empty when the shard was opened.
    for tier = 0, 4 do shard.size["ready:" .. tier] = 1 end
  end
  local first_score = redis.call("ZRANGE", scheduled, 0, 0, "WITHSCORES")[2]
  if not first_score then return WAIT_INDEFINITELY end
  return math.max(0, tonumber(first_score) - shard.now_ms)
end

--@define promote_before_publish
-- Promote due scheduled messages so that new messages do not overtake them. Return whether some remain, in
-- which case the caller must use defer_messages.
-- If a key has the wrong type, nothing is promoted and publishing continues; claims report the error.
--@include open_shard
--@include promote
--@include wake_worker
local function promote_before_publish(shard)
  -- The caller may not have type-checked the keys that `promote` needs, so open the shard again with those keys.
  local ok, opened = pcall(open_shard, shard.prefix, { "prio", "paused", "scheduled", "scheduled:data",
    "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
  if not ok then return false end
  local next_ms = promote(opened)
  shard.flags = opened.flags -- Promoting a message with a width sets a flag.
  wake_worker(shard)
  local has_due_backlog = next_ms == 0
  return has_due_backlog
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
    local tier = string.sub(staged.tiers, number, number)
    local width = staged.widths and staged.widths[number]
    local elements = staged.elements[number]
    if type(elements) ~= "table" then elements = { elements } end -- A single message is staged without a list.
    for _, element in ipairs(elements) do
      local id = string.sub(element, 1, ID_LENGTH)
      local due = format_score(shard.now + count / 1000)
      redis.call("ZADD", shard.prefix .. ":scheduled", due, id)
      redis.call("HSET", shard.prefix .. ":scheduled:data", id, encode_scheduled(group, tier, width, element))
      -- During resharding, the scheduled message must move with its group.
      if shard.move then mark_for_migration(shard, group, "scheduled " .. id, due) end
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
  if shard.size.holding == 0 then return false end
  local id = string.sub(element, 1, ID_LENGTH)
  if redis.call("HEXISTS", shard.prefix .. ":scheduled:held", id) == 0 then return false end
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
  if holds_until and tonumber(holds_until) > tonumber(due) then return holds_until end
  return due
end
