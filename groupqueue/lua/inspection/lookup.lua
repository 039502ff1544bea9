-- lookup: search the scheduled messages, the dead letters and the history, one page of each per call.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string   a group to match exactly, or "" for every page of the history
-- ARGV[2] text       string   also match this lowercase part of a group name, or start or end of an id; "" for none
-- ARGV[3] limit      integer  exact matches, and other matches, to return from each source
-- ARGV[4] max_bytes  integer  approximate amount to read from each source
-- ARGV[5] scheduled  string   cursor; starts at "0", and "" skips the source
-- ARGV[6] dead       string   cursor; starts at "+"
-- ARGV[7] history    string   cursor; starts at "+inf"
-- Reply {now_ms, time of the oldest history entry in µs or "", history limits or "", scheduled, dead, history}
--   Each source is {next cursor or "", matches omitted, {row, …}}. The rows are those of `list_scheduled`, those of
--   `letters`, and history pages that may contain a match.
-- Invariants: read-only. Dead letters and history are read newest first.
--@include open_shard
--@include read
--@include parse_scheduled_group
--@include read_dead_letters
-- Reading a message costs about as much as scanning this many bytes of history.
local SCHEDULED_COST_BYTES, DEAD_COST_BYTES = 1000, 2500
local CHUNK_SIZE = 64 -- Covers the pages that append_history may merge between two calls.
local MIN_ID_LENGTH = 8

local group, text, limit, max_bytes = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local scheduled_cursor, dead_cursor, history_cursor = ARGV[5], ARGV[6], ARGV[7]
local shard = open_shard(KEYS[1], { "scheduled", "scheduled:data", "dead" })
local prefix = shard.prefix

local function contains_text(value)
  return text ~= "" and string.find(string.lower(value), text, 1, true)
end

local function classify(name, id)
  if name == group then return "exact" end
  local is_id = #text >= MIN_ID_LENGTH
    and (string.sub(id, 1, #text) == text or string.sub(id, ID_LENGTH - #text + 1, ID_LENGTH) == text)
  return (is_id or contains_text(name)) and "partial"
end

-- Each reader passes the matches in one chunk to `add`, and returns the next cursor and the bytes read.
local function read_scheduled(cursor, add)
  local page, bytes = redis.call("HSCAN", prefix .. ":scheduled:data", cursor, "COUNT", CHUNK_SIZE), 0
  for index = 1, #page[2], 2 do
    local id, data = page[2][index], page[2][index + 1]
    local kind = classify(parse_scheduled_group(data), id)
    if kind then add(kind, { id, redis.call("ZSCORE", prefix .. ":scheduled", id) or "0", data }) end
    bytes = bytes + #data + SCHEDULED_COST_BYTES
  end
  return page[1] == "0" and "" or page[1], bytes
end

local function read_dead(cursor, add)
  local entries, bytes, next_cursor = read_dead_letters(shard, cursor, "-", CHUNK_SIZE, true)
  for _, entry in ipairs(entries) do
    local kind = classify(entry.fields.group or "", entry.fields.element or "")
    if kind then add(kind, entry) end
  end
  return next_cursor or "", bytes + #entries * DEAD_COST_BYTES
end

local function read_history(cursor, add)
  local pages = redis.call("ZRANGE", prefix .. ":history", cursor, "-inf", "BYSCORE", "REV",
    "LIMIT", "0", CHUNK_SIZE, "WITHSCORES")
  local needle, bytes = "\253" .. group .. "\254", 0
  for index = 1, #pages, 2 do
    local page = pages[index]
    if group == "" or string.find(page, needle, 1, true) then
      add("exact", page)
    elseif contains_text(page) then
      add("partial", page)
    end
    bytes = bytes + #page
  end
  return #pages == 2 * CHUNK_SIZE and "(" .. pages[#pages] or "", bytes
end

local function scan(reader, cursor)
  local rows, counts, bytes = {}, { exact = 0, partial = 0 }, 0
  local function add(kind, row)
    counts[kind] = counts[kind] + 1
    if counts[kind] <= limit or group == "" then rows[#rows + 1] = row end
  end
  while cursor ~= "" and bytes < max_bytes and counts.exact <= limit do
    local chunk_bytes
    cursor, chunk_bytes = reader(cursor, add)
    bytes = bytes + chunk_bytes
  end
  return { cursor, counts.exact + counts.partial - #rows, rows }
end

local oldest_us, limits
if history_cursor ~= "" and read("ZCARD", prefix .. ":history") > 0 then
  oldest_us = string.match(redis.call("ZRANGE", prefix .. ":history", "0", "0")[1], "\252(%d+)")
  limits = string.match(read("GET", prefix .. ":history:state") or "", " (%d+ %d+ [01])$")
end
return { shard.now_ms, oldest_us or "", limits or "", scan(read_scheduled, scheduled_cursor),
  scan(read_dead, dead_cursor), scan(read_history, history_cursor) }
