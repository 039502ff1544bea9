-- locate: search for a message by its id, or the start or end of it, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] source    string   moment (scheduled messages, plus dead letters and due groups from since_ms
--                            onwards) | attempts (delivered heads) | prio (all groups, assuming that
--                            they are sorted by id) | unsorted (the first 1,000 messages of all groups) |
--                            group (scheduled messages and one group; requires a whole id)
-- ARGV[2] cursor    string   scan cursor; starts and ends at "0"
-- ARGV[3] limit     integer  approximate messages to scan; small hashes are read in full
-- ARGV[4] id        string   1..32 hex digits
-- ARGV[5] since_ms  integer  earliest possible publish time for this id
-- ARGV[6] group     string   for the source `group`
-- Reply {cursor, groups scanned, {{kind, group, id, dead-letter entry id or "", data}, …}, 1 if messages were left out}
--   kind   scheduled | dead | waiting <messages ahead of it>
--   group  may be a subgroup; see common/_concurrency.lua
--   data   only for the source `group`: a waiting message's element, or a scheduled one's `list_scheduled` row
-- Invariants: read-only. A call stops after 4 MB.
--@include open_shard
--@include format_int
--@include try_read
--@include reset_read_budget
--@include read_window
--@include parse_scheduled_group
--@include read_dead_letters
--@include get_lease_name
-- Ids use the publisher's clock.
local MAX_BYTES, CHUNK_SIZE, MAX_RECENT_GROUPS, CLOCK_SKEW_MS = 4194304, 100, "100", 20
local NEARBY_MESSAGES, LIST_CHUNK_SIZE = 500, 32

local source, cursor, remaining = ARGV[1], ARGV[2], tonumber(ARGV[3])
local id, since_ms, known_group = ARGV[4], tonumber(ARGV[5]), ARGV[6]
local shard = open_shard(KEYS[1], { "prio", "attempts", "dead", "scheduled", "scheduled:data", "scheduled:held",
  "paused", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local since = format_int(math.max(0, since_ms - CLOCK_SKEW_MS))
local matches, groups, bytes = {}, 0, 0

local function matches_id(element)
  return string.sub(element, 1, #id) == id or string.sub(element, ID_LENGTH - #id + 1, ID_LENGTH) == id
end

local function add_waiting(group, index, element)
  matches[#matches + 1] = { "waiting " .. format_int(index), group, string.sub(element, 1, ID_LENGTH), "",
    source == "group" and redis.call("LINDEX", prefix .. ":q:" .. group, format_int(index)) or nil }
end

-- Check the group's head and, unless `head_only` is set, binary-search the rest. Return where the search ended.
local function search_group(group, head_only)
  local list, low = prefix .. ":q:" .. group, 0
  local function id_at(index)
    local element = try_read("LINDEX", list, format_int(index)) or ""
    remaining, bytes = remaining - 1, bytes + #element
    return string.sub(element, 1, ID_LENGTH)
  end
  groups = groups + 1
  local candidate = id_at(0)
  if not head_only and candidate < id and id_at(-1) >= id then
    local high = redis.call("LLEN", list) - 1
    while low < high do
      local middle = math.floor((low + high) / 2)
      if id_at(middle) < id then low = middle + 1 else high = middle end
    end
    candidate = id_at(low)
  end
  if matches_id(candidate) then add_waiting(group, low, candidate) end
  return low
end

-- Delayed and redriven messages can be behind newer ones, where a binary search misses them.
local is_truncated
local function read_group(group)
  local headers, is_complete = {}, false
  if shard.read_budget > 0 then headers, is_complete = read_window(shard, group) end
  remaining, is_truncated = remaining - math.max(1, #headers), is_truncated or not is_complete
  for position, header in ipairs(headers) do
    if matches_id(header) then add_waiting(group, position - 1, header) end
  end
end

-- Try the likely positions, then read the whole list. Return the next cursor, which counts the unread messages.
local function search_whole_group(group)
  local list, known = prefix .. ":q:" .. group, #matches
  local depth = try_read("LLEN", list) or 0
  -- Read backwards, so that the removal of heads between two calls skips nothing.
  local function read_range(first, stop)
    first, stop = math.max(0, first), math.min(depth, stop)
    while stop > first and #matches == known and remaining > 0 and bytes < MAX_BYTES do
      local start = math.max(first, stop - LIST_CHUNK_SIZE)
      for offset, element in ipairs(redis.call("LRANGE", list, format_int(start), format_int(stop - 1))) do
        bytes = bytes + #element
        if matches_id(element) then add_waiting(group, start + offset - 1, element) end
      end
      stop, remaining = start, remaining - (stop - start)
    end
    return stop
  end
  if cursor == "0" then
    local index = search_group(group)
    if depth > 2 * NEARBY_MESSAGES then
      read_range(index - NEARBY_MESSAGES, index + NEARBY_MESSAGES)
      read_range(0, NEARBY_MESSAGES)
    end
  end
  local unread = read_range(0, cursor == "0" and depth or tonumber(cursor))
  return #matches == known and format_int(unread) or "0"
end

local function search_scheduled()
  local key = prefix .. ":scheduled"
  local due = redis.call("ZSCORE", key, id)
  local members = due and { id, due } or {}
  if #id < ID_LENGTH and source == "moment" then
    local page = redis.call("ZSCAN", key, "0", "MATCH", "*" .. id .. "*", "COUNT", format_int(remaining))
    members, is_truncated = page[2], page[1] ~= "0"
  end
  for index = 1, #members, 2 do
    local data = redis.call("HGET", prefix .. ":scheduled:data", members[index])
    local group = data and parse_scheduled_group(data)
      or redis.call("HGET", prefix .. ":scheduled:held", members[index]) or ""
    if matches_id(members[index]) then
      matches[#matches + 1] = { "scheduled", group, members[index], "",
        source == "group" and { id, due, data or "H" .. group } or nil }
    end
  end
end

-- Return the next cursor.
local function search_dead_letters(start)
  while start and remaining > 0 and bytes < MAX_BYTES do
    local entries, page_bytes
    entries, page_bytes, start = read_dead_letters(shard, start, "+", CHUNK_SIZE)
    remaining, bytes = remaining - #entries, bytes + page_bytes
    for _, entry in ipairs(entries) do
      local found = string.sub(entry.fields.element or "", 1, ID_LENGTH)
      if matches_id(found) then matches[#matches + 1] = { "dead", entry.fields.group or "", found, entry[1] } end
    end
  end
  return start or "0"
end

if source == "group" then
  search_scheduled()
  cursor = search_whole_group(get_lease_name(shard, known_group, id))
elseif source == "moment" then
  if cursor == "0" then
    search_scheduled()
    for tier = 0, 4 do
      local ready = prefix .. ":ready:" .. format_int(tier)
      for _, group in ipairs(redis.call("ZRANGE", ready, since, "+inf", "BYSCORE", "LIMIT", "0", MAX_RECENT_GROUPS)) do
        search_group(group, true)
      end
    end
    cursor = since
  end
  cursor = search_dead_letters(cursor)
else
  local hash, search = source, search_group
  if source == "unsorted" then hash, search = "prio", read_group end
  reset_read_budget(shard)
  repeat
    local page = redis.call("HSCAN", prefix .. ":" .. hash, cursor, "COUNT", format_int(CHUNK_SIZE))
    cursor = page[1]
    for index = 1, #page[2], 2 do search(page[2][index], source == "attempts") end
  until cursor == "0" or remaining <= 0 or bytes >= MAX_BYTES
end
return { cursor, groups, matches, is_truncated or nil }
