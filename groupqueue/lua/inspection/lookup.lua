-- lookup: search the scheduled messages, the dead letters and the history, one page of each per call.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string   a group to match exactly, or "" for every page of the history
-- ARGV[2] text       string   also match this lowercase part of a group name, or start or end of an id; "" for none
-- ARGV[3] limit      integer  matches of each kind to return from each source; see classify
-- ARGV[4] max_bytes  integer  approximate amount to read from each source
-- ARGV[5] scheduled  string   cursor; starts at "0", and "" skips the source
-- ARGV[6] dead       string   cursor; starts at "+"
-- ARGV[7] history    string   cursor; starts at "+inf"
-- Reply {now_ms, time of the oldest history entry in µs or "", history limits or "", scheduled, dead, history}
--   Each source is {next cursor or "", matches omitted, {row, …}}. The rows are those of `list_scheduled`, those of
--   `letters`, and history pages that may contain a match.
-- Invariants: read-only. Dead letters and history are read newest first.
--
-- The history is a sorted set of pages. A page is a string with the entries of several finished messages, scored by the
-- time of its newest entry. This script only selects pages, and the caller decodes them.
--@include open_shard
--@include read
--@include parse_scheduled_group
--@include read_dead_letters
--@include each_pair
--@include is_last_part
-- Reading a message costs about as much as scanning this many bytes of history.
local SCHEDULED_COST_BYTES = 1000
local DEAD_COST_BYTES = 2500
local CHUNK_SIZE = 16
local FIRST_HISTORY_CHUNK_SIZE = 64 -- Covers the pages that append_history may merge between two calls.
local MIN_ID_LENGTH = 8

local group = ARGV[1]
local text = ARGV[2]
local limit = tonumber(ARGV[3])
local max_bytes = tonumber(ARGV[4])
local scheduled_cursor = ARGV[5]
local dead_cursor = ARGV[6]
local history_cursor = ARGV[7]
local shard = open_shard(KEYS[1], { "scheduled", "scheduled:data", "dead" })
local prefix = shard.prefix

local has_letters = string.find(text, "%l") ~= nil

local function contains_text(value)
  if has_letters then value = string.lower(value) end -- This costs more than the search itself.
  return text ~= "" and string.find(value, text, 1, true)
end

local function matches_id(id)
  if #text < MIN_ID_LENGTH then return false end
  return string.sub(id, 1, #text) == text or string.sub(id, ID_LENGTH - #text + 1, ID_LENGTH) == text
end

-- Return the kind of match that a message is: "exact", "last_part", "partial" or nil. `id` may be a whole element.
local function classify(message_group, id)
  if message_group == group then return "exact" end
  -- An ungrouped message's group is its id, which contains short numbers by chance.
  if #text < MIN_ID_LENGTH and message_group == string.sub(id, 1, ID_LENGTH) then return nil end
  if contains_text(message_group) then return is_last_part(text, message_group) and "last_part" or "partial" end
  if matches_id(id) then return "partial" end
  return nil
end

-- Return whether the text is the last part of any field on a page of the history, which may be a group's name.
local function has_last_part(page)
  if has_letters then page = string.lower(page) end
  local ending = text .. HISTORY_SEPARATOR
  local start = string.find(page, ending, 1, true)
  while start do
    if not string.find(string.sub(page, start - 1, start - 1), "%w") then return true end
    start = string.find(page, ending, start + 1, true)
  end
  return false
end

-- Each reader calls add(kind, row) for the matches in one chunk. It returns the next cursor, or "" at the end, and
-- the cost of the chunk in bytes.
local function read_scheduled(cursor, add)
  local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":scheduled:data", cursor, "COUNT", CHUNK_SIZE))
  local bytes = 0
  for id, data in each_pair(entries) do
    local kind = classify(parse_scheduled_group(data), id)
    if kind then
      local due = redis.call("ZSCORE", prefix .. ":scheduled", id) or "0"
      add(kind, { id, due, data })
    end
    bytes = bytes + #data + SCHEDULED_COST_BYTES
  end
  if next_cursor == "0" then return "", bytes end
  return next_cursor, bytes
end

local function read_dead(cursor, add)
  local newest_first = true
  local entries, bytes, next_cursor = read_dead_letters(shard, cursor, "-", CHUNK_SIZE, newest_first)
  for _, entry in ipairs(entries) do
    local kind = classify(entry.fields.group or "", entry.fields.element or "")
    if kind then add(kind, entry) end
  end
  return next_cursor or "", bytes + #entries * DEAD_COST_BYTES
end

local function read_history(cursor, add)
  local chunk_size = cursor == "+inf" and FIRST_HISTORY_CHUNK_SIZE or CHUNK_SIZE
  local pages = redis.call("ZRANGE", prefix .. ":history", cursor, "-inf", "BYSCORE", "REV",
    "LIMIT", "0", chunk_size, "WITHSCORES")
  local group_field = HISTORY_ENTRY_START .. group .. HISTORY_SEPARATOR -- See core/message_history.py.
  local bytes = 0
  local last_score
  for page, score in each_pair(pages) do
    if group == "" or string.find(page, group_field, 1, true) then
      add("exact", page)
    elseif contains_text(page) then
      add(has_last_part(page) and "last_part" or "partial", page)
    end
    bytes = bytes + #page
    last_score = score
  end
  local is_last_chunk = #pages / 2 < chunk_size
  if is_last_chunk then return "", bytes end
  return "(" .. last_score, bytes
end

-- Read a source until it ends, has cost max_bytes or has too many exact matches. Return its part of the reply.
local function scan(reader, cursor)
  local rows = {}
  local counts = { exact = 0, last_part = 0, partial = 0 }
  local function add(kind, row)
    counts[kind] = counts[kind] + 1
    -- Without a group, the caller wants every page of the history, so nothing before the cursor may be omitted.
    if counts[kind] <= limit or group == "" then table.insert(rows, row) end
  end

  local bytes = 0
  while cursor ~= "" and bytes < max_bytes and counts.exact <= limit do
    local chunk_bytes
    cursor, chunk_bytes = reader(cursor, add)
    bytes = bytes + chunk_bytes
  end
  local omitted = counts.exact + counts.last_part + counts.partial - #rows
  return { cursor, omitted, rows }
end

-- Return the time of the history's oldest entry in µs, and the history's limits. Unknown values are "".
local function describe_history()
  if history_cursor == "" or read("ZCARD", prefix .. ":history") == 0 then return "", "" end
  local oldest_page = redis.call("ZRANGE", prefix .. ":history", "0", "0")[1]
  local oldest_us = string.match(oldest_page, HISTORY_RUN_END .. "(%d+)") -- A run of entries ends with its time.
  local state = read("GET", prefix .. ":history:state") or ""
  local limits = string.match(state, " (%d+ %d+ [01])$") -- The state ends with the limits; see open_history.
  return oldest_us or "", limits or ""
end

local oldest_us, history_limits = describe_history()
local scheduled = scan(read_scheduled, scheduled_cursor)
local dead = scan(read_dead, dead_cursor)
local history = scan(read_history, history_cursor)
return { shard.now_ms, oldest_us, history_limits, scheduled, dead, history }
