-- locate: search for a message by its id, or the start or end of it, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] source    string   where to search:
--                            moment    scheduled messages, plus dead letters and due groups from since_ms onwards
--                            attempts  the heads that have been delivered
--                            prio      all groups, assuming that their messages are sorted by id
--                            unsorted  the first 1,000 messages of all groups
--                            group     scheduled messages and one group; requires a whole id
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
--
-- The search functions add what they find to `matches`, charge their reads to `budget`, and set `is_truncated` if they
-- leave out messages that no later call will search.
--@include open_shard
--@include format_int
--@include try_read
--@include reset_read_budget
--@include read_window
--@include parse_scheduled_group
--@include read_dead_letters
--@include get_lease_name
--@include each_pair
local MAX_BYTES = 4194304
local CHUNK_SIZE = 100
local LIST_CHUNK_SIZE = 32
local MAX_RECENT_GROUPS = "100"
local NEARBY_MESSAGES = 500
local CLOCK_SKEW_MS = 20 -- Ids use the publisher's clock.

local source = ARGV[1]
local first_cursor = ARGV[2]
local limit = tonumber(ARGV[3])
local id = ARGV[4]
local since_ms = tonumber(ARGV[5])
local known_group = ARGV[6]
local shard = open_shard(KEYS[1], { "prio", "attempts", "dead", "scheduled", "scheduled:data", "scheduled:held",
  "paused", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
reset_read_budget(shard) -- For read_window.
local budget = { messages = limit, bytes = MAX_BYTES }
local matches = {}
local groups_scanned = 0
local is_truncated = false

local function has_budget()
  return budget.messages > 0 and budget.bytes > 0
end

local function spend(messages, bytes)
  budget.messages = budget.messages - messages
  budget.bytes = budget.bytes - bytes
end

-- Return whether the id at the start of `element` begins or ends with the digits that are searched for.
local function matches_id(element)
  return string.sub(element, 1, #id) == id or string.sub(element, ID_LENGTH - #id + 1, ID_LENGTH) == id
end

-- Report the message at a zero-based index of a group if it matches. `element` only needs to include the id.
local function add_if_matching(group, index, element)
  if not matches_id(element) then return end
  local data
  if source == "group" then data = redis.call("LINDEX", prefix .. ":q:" .. group, format_int(index)) or nil end
  table.insert(matches, { "waiting " .. format_int(index), group, string.sub(element, 1, ID_LENGTH), "", data })
end

-- `index` is a string, because formatting the constant indexes for every group would be slow.
local function read_id_at(group, index)
  local element = try_read("LINDEX", prefix .. ":q:" .. group, index) or ""
  spend(1, #element)
  return string.sub(element, 1, ID_LENGTH)
end

local function search_head(group)
  groups_scanned = groups_scanned + 1
  add_if_matching(group, 0, read_id_at(group, "0"))
end

-- Binary-search a group. Ids sort by time, so most lists are sorted. Return the index at which the search ended.
-- The start of an id sorts just before the whole id, so it is found too. The end of an id only matches by chance.
local function search_sorted(group)
  groups_scanned = groups_scanned + 1
  local head_id = read_id_at(group, "0")
  local may_follow_head = head_id < id and id <= read_id_at(group, "-1")
  if not may_follow_head then
    add_if_matching(group, 0, head_id)
    return 0
  end
  local low = 0
  local high = redis.call("LLEN", prefix .. ":q:" .. group) - 1
  while low < high do
    local middle = math.floor((low + high) / 2)
    if read_id_at(group, format_int(middle)) < id then
      low = middle + 1
    else
      high = middle
    end
  end
  add_if_matching(group, low, read_id_at(group, format_int(low)))
  return low
end

-- Check each of a group's first messages. Delayed and redriven messages can be behind newer messages, where a binary
-- search misses them.
local function search_unsorted(group)
  local headers = {}
  local is_complete = false
  if shard.read_budget > 0 then headers, is_complete = read_window(shard, group) end
  if not is_complete then is_truncated = true end
  spend(math.max(1, #headers), 0) -- read_window has its own limit on bytes.
  for position, header in ipairs(headers) do add_if_matching(group, position - 1, header) end
end

-- Search a group from index `stop` - 1 down to `first`, until a message matches or the budget is spent. Return whether
-- a message matched, and the index below which nothing was read.
local function search_backwards(group, first, stop)
  local matches_before = #matches
  while stop > first and has_budget() do
    local start = math.max(first, stop - LIST_CHUNK_SIZE)
    local elements = redis.call("LRANGE", prefix .. ":q:" .. group, format_int(start), format_int(stop - 1))
    for offset, element in ipairs(elements) do
      spend(1, #element)
      add_if_matching(group, start + offset - 1, element)
    end
    stop = start
    if #matches > matches_before then return true, stop end
  end
  return false, stop
end

-- Search where the id belongs by its time, then around that place, and then at the front of the group. Return whether
-- the message was found.
local function search_likely_places(group, depth)
  local matches_before = #matches
  local index = search_sorted(group)
  if #matches > matches_before then return true end
  if depth <= 2 * NEARBY_MESSAGES then return false end -- Reading the whole list costs no more.
  local first = math.max(0, index - NEARBY_MESSAGES)
  local stop = math.min(depth, index + NEARBY_MESSAGES)
  if search_backwards(group, first, stop) then return true end
  local is_at_front = search_backwards(group, 0, NEARBY_MESSAGES)
  return is_at_front
end

-- Search all of a group, and return the next cursor: the number of unread messages at its front. The list is read
-- backwards, so that the removal of heads between two calls skips nothing.
local function search_whole_group(group, cursor)
  local depth = try_read("LLEN", prefix .. ":q:" .. group) or 0
  local stop = depth
  if cursor == "0" then
    if search_likely_places(group, depth) then return "0" end
  else
    stop = math.min(depth, tonumber(cursor))
  end
  local is_found, unread = search_backwards(group, 0, stop)
  if is_found then return "0" end
  return format_int(unread)
end

-- Report a scheduled message. A holding message has no `scheduled:data`, because it waits in its group's list.
local function add_scheduled(scheduled_id, due)
  local data = redis.call("HGET", prefix .. ":scheduled:data", scheduled_id)
  local group
  if data then
    group = parse_scheduled_group(data)
  else
    group = redis.call("HGET", prefix .. ":scheduled:held", scheduled_id) or ""
    data = "H" .. group -- How `list_scheduled` describes a holding message.
  end
  local row
  if source == "group" then row = { scheduled_id, due, data } end
  table.insert(matches, { "scheduled", group, scheduled_id, "", row })
end

local function search_scheduled()
  local key = prefix .. ":scheduled"
  local is_partial_id = source == "moment" and #id < ID_LENGTH
  if not is_partial_id then
    local due = redis.call("ZSCORE", key, id)
    if due then add_scheduled(id, due) end
    return
  end
  -- Only one page is scanned, because the call's cursor belongs to the dead letters.
  local page = redis.call("ZSCAN", key, "0", "MATCH", "*" .. id .. "*", "COUNT", format_int(budget.messages))
  local next_cursor, entries = unpack(page)
  if next_cursor ~= "0" then is_truncated = true end
  for scheduled_id, due in each_pair(entries) do
    if matches_id(scheduled_id) then add_scheduled(scheduled_id, due) end
  end
end

-- Search the dead letters from a position in their stream onwards. Return the next cursor.
local function search_dead_letters(start)
  while has_budget() do
    local entries, bytes, next_start = read_dead_letters(shard, start, "+", CHUNK_SIZE)
    spend(#entries, bytes)
    for _, entry in ipairs(entries) do
      local message_id = string.sub(entry.fields.element or "", 1, ID_LENGTH)
      if matches_id(message_id) then
        table.insert(matches, { "dead", entry.fields.group or "", message_id, entry.id })
      end
    end
    if not next_start then return "0" end
    start = next_start
  end
  return start
end

-- Search the places that can be looked up by the id or by its time. Return the next cursor.
local function search_by_time(cursor)
  if cursor ~= "0" then return search_dead_letters(cursor) end
  search_scheduled()
  local since = format_int(math.max(0, since_ms - CLOCK_SKEW_MS))
  -- A message that was published to an empty group made that group due at its publish time.
  for tier = 0, 4 do
    local ready_key = prefix .. ":ready:" .. format_int(tier)
    local groups = redis.call("ZRANGE", ready_key, since, "+inf", "BYSCORE", "LIMIT", "0", MAX_RECENT_GROUPS)
    for _, group in ipairs(groups) do search_head(group) end
  end
  return search_dead_letters(since)
end

-- Call `search` for each group in a hash until the budget is spent. Return the next cursor.
local function search_groups_in(hash, cursor, search)
  repeat
    local entries
    cursor, entries = unpack(redis.call("HSCAN", prefix .. ":" .. hash, cursor, "COUNT", format_int(CHUNK_SIZE)))
    for group in each_pair(entries) do search(group) end
  until cursor == "0" or not has_budget()
  return cursor
end

local next_cursor
if source == "group" then
  search_scheduled()
  local group_or_subgroup = get_lease_name(shard, known_group, id)
  next_cursor = search_whole_group(group_or_subgroup, first_cursor)
elseif source == "moment" then
  next_cursor = search_by_time(first_cursor)
elseif source == "attempts" then
  next_cursor = search_groups_in("attempts", first_cursor, search_head)
elseif source == "unsorted" then
  next_cursor = search_groups_in("prio", first_cursor, search_unsorted)
else
  next_cursor = search_groups_in("prio", first_cursor, search_sorted)
end
local reply = { next_cursor, groups_scanned, matches }
if is_truncated then table.insert(reply, 1) end
return reply
