-- Move messages to the dead-letter stream and validate its entries.
--
-- The outcome dead_group dead-letters a failed head and all the messages behind it. Later claims move those messages
-- in chunks. Meanwhile, the group is marked in `doomed` with "<messages left to move> <id of the failed head>".

--@define dead_letter
-- Move a group's head to the dead letters with its error, counters, traceback and redrive count. The
-- traceback comes from `details` (see record_error) and defaults to the stored one. Return true on success.
-- If the stream rejects the entry, write nothing and return false and the error.
--@include get_failure_count
--@include get_parent_group
--@include get_width
--@include format_int
--@include delete_scheduled
--@include record_dead_letter
--@lazy get_innermost_frame
local MAX_WITH_TRACEBACK = 10000 -- To save memory, a stream of this length gets no more full tracebacks.

-- Return a dead letter's optional fields as {name, value, …}:
--   width      the limit of a concurrent group, which a redrive restores
--   traceback  everything after the first line of `details`
--   redriven   the value of `redriven:<id>`; see dead_letters/_redrives.lua
-- A key that is missing or has the wrong type yields no string, so its field is left out.
local function get_optional_fields(shard, group, parent, id, details)
  local fields = {}
  local width = get_width(shard, parent)
  local function add(name, value)
    fields[#fields + 1] = name
    fields[#fields + 1] = value
  end
  if width then add("width", format_int(width)) end
  details = details or redis.pcall("HGET", shard.prefix .. ":details", group)
  local traceback = type(details) == "string" and string.match(details, "\n(.+)$")
  if traceback and redis.call("XLEN", shard.prefix .. ":dead") >= MAX_WITH_TRACEBACK then
    traceback = get_innermost_frame(traceback) -- Errors are grouped by it.
  end
  if traceback then add("traceback", traceback) end
  local redriven = redis.pcall("GET", shard.prefix .. ":redriven:" .. id)
  if type(redriven) == "string" then add("redriven", redriven) end
  return fields
end

local function dead_letter(shard, group, tier, reason, error_text, details)
  local prefix = shard.prefix
  local list = prefix .. ":q:" .. group
  local element = redis.call("LINDEX", list, 0)
  local parent = get_parent_group(group) or group -- A subgroup's message is recorded under its concurrent group.
  local id = string.sub(element, 1, ID_LENGTH)
  shard.dead_letter_us = (shard.dead_letter_us or shard.now_us) + 1 -- One script can dead-letter several messages.
  local fields = {
    "group", parent,
    "tier", tier,
    "element", element,
    "order", format_int(shard.dead_letter_us),
    "reason", reason,
    "error", error_text,
    "deliveries", redis.call("HGET", prefix .. ":attempts", group) or "0",
    "failures", get_failure_count(shard, group),
    unpack(get_optional_fields(shard, group, parent, id, details)),
  }
  local added = redis.pcall("XADD", prefix .. ":dead", "*", unpack(fields))
  if type(added) == "table" and added.err then return false, added.err end
  record_dead_letter(shard, fields) -- In the journal of a durable queue.
  redis.call("LPOP", list)
  redis.call("DEL", prefix .. ":redriven:" .. id) -- The entry has its value now.
  -- The message may have been published with `hold`.
  if shard.size.holding > 0 then delete_scheduled(shard, { id }) end
  return true
end

--@define dead_letter_remaining
-- If a group is marked in `doomed`, dead-letter its next messages: at least one and at most 100, within
-- `shard.drop_budget`. Append each group and id to `shard.dead_lettered`. Return whether the group was marked
-- and has been requeued.
-- Invariants: messages published after the head was dead-lettered are kept.
--@include format_int
--@include increment
--@include format_score
--@include increment_stat
--@include has_flag
--@include try_read
--@include clear_head_state
--@include dead_letter
--@include reduce_or_clear_cascade
--@include place_groups
--@lazy record_removed
--@lazy is_cancelled
--@lazy drop_cancelled
local DEAD_LETTER_CHUNK_SIZE = 100
local DEAD_LETTER_RETRY_MS = 1000

-- Dead-letter up to `limit` leading messages, and list them in `shard.dead_lettered` for the reply of `fetch`. Return
-- their elements, and the error if one prevented the rest.
local function dead_letter_chunk(shard, group, tier, limit, head_id)
  local elements = {}
  local dead = shard.prefix .. ":dead"
  if not try_read("XLEN", dead) then return elements, "WRONGKEY " .. dead .. " is not a stream" end
  while #elements < limit do
    local element = redis.call("LINDEX", shard.prefix .. ":q:" .. group, 0)
    if is_cancelled(element) then break end
    local ok, error_text = dead_letter(shard, group, tier, "group", "queued behind failed message " .. head_id)
    if not ok then return elements, error_text end
    table.insert(elements, element)
    table.insert(shard.dead_lettered, group)
    table.insert(shard.dead_lettered, string.sub(element, 1, ID_LENGTH))
    clear_head_state(shard, { group })
  end
  return elements
end

local function dead_letter_remaining(shard, group, tier)
  local prefix = shard.prefix
  local record = has_flag(shard, "doomed") and redis.call("HGET", prefix .. ":doomed", group)
  if not record then return false end
  local depth = try_read("LLEN", prefix .. ":q:" .. group)
  if not depth then return false end
  local count, head_id = string.match(record, "^([1-9]%d*) (.*)$")
  if not count or depth == 0 then -- Only possible after a manual edit.
    reduce_or_clear_cascade(shard, group)
    return false
  end

  if drop_cancelled(shard, group, tier) then -- It was in the same lease as the failed message.
    reduce_or_clear_cascade(shard, group, 1)
    return true
  end

  shard.dead_lettered = shard.dead_lettered or {}
  local limit = math.max(1, math.min(DEAD_LETTER_CHUNK_SIZE, shard.drop_budget, tonumber(count), depth))
  local elements, error_text = dead_letter_chunk(shard, group, tier, limit, head_id)
  local moved = #elements
  if moved == 0 then -- The stream is unusable. Show the error to operators, and try again later.
    redis.call("HSET", prefix .. ":errors", group, error_text)
    redis.call("ZADD", prefix .. ":ready:" .. tier, "XX", format_int(shard.now_ms + DEAD_LETTER_RETRY_MS), group)
    return true
  end

  record_removed(shard, group, elements, "dead")
  if moved < depth then
    reduce_or_clear_cascade(shard, group, moved)
  else
    reduce_or_clear_cascade(shard, group) -- The group is empty, so clear the mark whatever its count.
  end
  shard.drop_budget = shard.drop_budget - moved
  place_groups(shard, { { group, tier, format_score(shard.now), depth - moved } })
  increment(prefix .. ":backlog", tier, format_int(-moved))
  increment_stat(shard, "dead", moved)
  return true
end

--@define reduce_or_clear_cascade
-- Subtract `removed` from the number of a group's messages awaiting dead-lettering. Clear the mark if the
-- count reaches zero or `removed` is nil.
-- `position` is the position of a single removed message (1 for the head). Messages beyond the count were
-- published later and do not affect it.
-- `is_redriven` means that the failed head has returned to the group.
--@include format_int
--@include has_flag
--@include set_flag
--@lazy record_cascade
local function reduce_or_clear_cascade(shard, group, removed, position, is_redriven)
  local key = shard.prefix .. ":doomed"
  local record = has_flag(shard, "doomed") and redis.call("HGET", key, group)
  if not record then return end
  local count, head_id = string.match(record, "^(%d+) (.*)$")
  count = tonumber(count) or 0
  if position and position > count then return end
  if removed and removed < count then
    redis.call("HSET", key, group, format_int(count - removed) .. " " .. head_id)
    return
  end
  redis.call("HDEL", key, group)
  -- A durable queue journals that the mark is gone. If the group is only partly restored from a database, however, the
  -- mark stays there, because the messages still to come must be dead-lettered too. Only a redrive saves them.
  local no_failed_head = ""
  local unless_partial = not is_redriven
  record_cascade(shard, group, no_failed_head, unless_partial)
  if redis.call("HLEN", key) == 0 then set_flag(shard, "doomed", false) end
end

--@define is_dead_letter
-- Return whether an entry of the `dead` stream has the fields that `redrive` needs.
local function is_dead_letter(fields)
  local has_group = (fields.group or "") ~= ""
  local has_tier = string.find(fields.tier or "", "^[0-4]$") ~= nil
  return has_group and has_tier and fields.element ~= nil
end

--@define read_dead_letters
-- Read up to `count` entries of the `dead` stream, from `first` to `last`, and add `id` and `fields` to each entry.
-- Also return their approximate size in bytes and, if there may be more, the `first` of the next page.
local function read_dead_letters(shard, first, last, count, newest_first)
  local dead = shard.prefix .. ":dead"
  local entries
  if newest_first then
    entries = redis.call("XREVRANGE", dead, first, last, "COUNT", count)
  else
    entries = redis.call("XRANGE", dead, first, last, "COUNT", count)
  end
  local bytes = 0
  for _, entry in ipairs(entries) do
    local id, names_and_values = unpack(entry)
    local fields = {}
    for index = 1, #names_and_values, 2 do fields[names_and_values[index]] = names_and_values[index + 1] end
    entry.id = id
    entry.fields = fields
    bytes = bytes + #(fields.element or "") + #(fields.traceback or "")
  end
  if #entries ~= count then return entries, bytes, nil end
  return entries, bytes, "(" .. entries[count].id -- "(" excludes that entry.
end
