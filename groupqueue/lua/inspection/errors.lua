-- errors: list failing groups and their errors, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] limit   integer  approximate groups to list, 1..10000; small hashes are read in full
-- Reply {total groups with an error, cursor, now_ms, rows}
--   rows  one string, which is much faster to parse than nested arrays. Byte 253 separates the rows and byte 254
--         their fields; neither occurs in UTF-8. The fields are group, topic, error, error kind, origin (see
--         get_error_origin) and the times of the halt, the first failure and the last. Unknown values are "".
-- Invariants: read-only. Groups that wait for a paused topic or a handler are in `errors` too, because workers of every
-- version only delete an `unhandled` entry together with an `errors` entry. These groups aren't listed or counted, and
-- a call skips about MAX_SKIPPED of them at most.
--@include open_shard
--@include format_int
--@include normalize_error
--@include get_error_origin
local CHUNK_SIZE = 500
local MAX_SKIPPED = 20000
local FIELD_SEPARATOR = "\254"
local ROW_SEPARATOR = "\253"

local first_cursor = ARGV[1]
local limit = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "errors", "details", "unhandled", "failures", "paused" })
local kinds_by_error = {} -- A cache, because many groups tend to have the same error.

-- Return a hash's values for groups[start] to groups[stop], as a list. Missing values are false or nil.
local function read_fields(hash, groups, start, stop)
  if shard.size[hash] == 0 then return {} end
  return redis.call("HMGET", shard.prefix .. ":" .. hash, unpack(groups, start, stop))
end

-- Add the groups on a page of `errors`, {group, error, …}, to `failing`. Skip those that are also in `unhandled`.
local function add_page(failing, entries)
  local groups = {}
  for index = 1, #entries / 2 do groups[index] = entries[2 * index - 1] end
  for start = 1, #groups, CHUNK_SIZE do
    local stop = math.min(start + CHUNK_SIZE - 1, #groups)
    local unhandled = read_fields("unhandled", groups, start, stop)
    for index = start, stop do
      local index_in_chunk = index - start + 1
      if unhandled[index_in_chunk] then
        failing.skipped = failing.skipped + 1
      else
        failing.count = failing.count + 1
        failing.groups[failing.count] = groups[index]
        failing.errors[failing.count] = entries[2 * index]
      end
    end
  end
end

-- Scan `errors`. Return the next cursor and the failing groups.
local function find_failing_groups(cursor)
  -- errors[n] belongs to groups[n]. Two lists are faster than a table for each group.
  local failing = { groups = {}, errors = {}, count = 0, skipped = 0 }
  repeat
    -- Don't let the pages become tiny near the limit, because most of a page may be skipped.
    local min_page_size = math.min(limit, CHUNK_SIZE)
    local page_size = math.max(limit - failing.count, min_page_size)
    local entries
    cursor, entries = unpack(redis.call("HSCAN", shard.prefix .. ":errors", cursor, "COUNT", format_int(page_size)))
    add_page(failing, entries)
    -- Further pages are only read to make up for skipped groups.
    local needs_more = failing.skipped > 0 and failing.count < limit
  until cursor == "0" or not needs_more or failing.skipped >= MAX_SKIPPED
  return cursor, failing
end

-- The last three arguments are the group's entries in the hashes with those names, or "".
-- They start with "<last failure in ms> <topic>", "<count> <first failure in ms>" and, for a halt, "halted <ms>".
local function format_row(group, text, details, failures, paused)
  if not kinds_by_error[text] then kinds_by_error[text] = normalize_error(text) end
  local last_failure_ms, topic = string.match(details, "^(%d+) ([^\n]*)")
  local first_failure_ms = string.match(failures, " (%d+)$")
  local halted_ms = string.match(paused, "^halted (%d+)")
  return group
    .. FIELD_SEPARATOR .. (topic or "")
    .. FIELD_SEPARATOR .. text
    .. FIELD_SEPARATOR .. kinds_by_error[text]
    .. FIELD_SEPARATOR .. get_error_origin(text, details)
    .. FIELD_SEPARATOR .. (halted_ms or "")
    .. FIELD_SEPARATOR .. (first_failure_ms or "")
    .. FIELD_SEPARATOR .. (last_failure_ms or "")
end

local next_cursor, failing = find_failing_groups(first_cursor)
local rows = {}
-- Work in chunks, so that few tracebacks are in memory at a time.
for start = 1, failing.count, CHUNK_SIZE do
  local stop = math.min(start + CHUNK_SIZE - 1, failing.count)
  local details = read_fields("details", failing.groups, start, stop)
  local failures = read_fields("failures", failing.groups, start, stop)
  local paused = read_fields("paused", failing.groups, start, stop)
  for index = start, stop do
    local index_in_chunk = index - start + 1
    rows[index] = format_row(failing.groups[index], failing.errors[index],
      details[index_in_chunk] or "", failures[index_in_chunk] or "", paused[index_in_chunk] or "")
  end
end
local total = math.max(0, shard.size.errors - shard.size.unhandled) -- Every group in `unhandled` is in `errors` too.
return { total, next_cursor, shard.now_ms, table.concat(rows, ROW_SEPARATOR) }
