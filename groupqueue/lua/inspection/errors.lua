-- errors: list failing groups and their errors, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] limit   integer  approximate groups to list, 1..10000; small hashes are read in full
-- Reply {total groups with an error, cursor, now_ms, groups, errors, details, origins, failures, pauses, streaks}
--   The last seven are columns with a value for each group, or "" if it has none. A column is one string, joined with
--   SEPARATOR, which is much faster to build and to parse than rows or nested arrays.
--   details   the first line of the group's entry in `details`: "<last failure in ms> <topic>"
--   origins   see get_error_origin
--   failures  its entry in `failures`: "<count> <first failure in ms>"
--   pauses    its entry in `paused`, which starts with "halted <ms>" for a halt
--   streaks   the time of an earlier failure than `failures` records; see worker/_streaks.lua
-- Invariants: read-only. A call ends early when it has used its budget, which takes a few milliseconds. Groups that
-- wait for a paused topic or a handler are in `errors` too, because workers of every version only delete an `unhandled`
-- entry together with an `errors` entry. These groups aren't listed or counted.
--@include open_shard
--@include format_int
--@include try_read
--@include get_error_origin
local CHUNK_SIZE = 50
-- Work is measured in bytes read. A command or a group takes as long as reading the given number of bytes.
local BUDGET = 1000000
local LISTED_GROUP_COST = 2500
local SKIPPED_GROUP_COST = 500
local COMMAND_COST = 1000
local SEPARATOR = "\254\253\252" -- These bytes don't occur in UTF-8.

local cursor = ARGV[1]
local limit = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "errors", "details", "unhandled", "failures", "paused" })
local columns = { groups = {}, errors = {}, details = {}, origins = {}, failures = {}, pauses = {}, streaks = {} }
local count = 0
local work = 0

-- Return a hash's values for the groups, as a list. Missing values are false or nil.
local function read_fields(hash, groups)
  if shard.size[hash] == 0 then return {} end
  return redis.call("HMGET", shard.prefix .. ":" .. hash, unpack(groups))
end

-- Return the groups' `streak:<group>` values in the same way; see worker/_streaks.lua.
local function read_streaks(groups)
  local key_prefix = shard.prefix .. ":streak:"
  local keys = {}
  for index = 1, #groups do keys[index] = key_prefix .. groups[index] end
  return redis.call("MGET", unpack(keys))
end

-- Return when a group's streak began, or nil if the streak belongs to an earlier head.
local function get_streak_start(group, streak)
  local id, first_ms = string.match(streak, "^(%x+) (%d+)")
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. group, "0") or ""
  work = work + COMMAND_COST + #head
  if id == string.sub(head, 1, ID_LENGTH) then return first_ms end
  return nil
end

-- errors[n] belongs to groups[n]. This loop runs thousands of times, so it leaves all possible parsing to the caller.
local function add_groups(groups, errors)
  local all_details = read_fields("details", groups)
  local failures = read_fields("failures", groups)
  local pauses = read_fields("paused", groups)
  local streaks = read_streaks(groups)
  for index = 1, #groups do
    local text = errors[index]
    local details = all_details[index] or ""
    local pause = pauses[index] or ""
    local line_end = string.find(details, "\n", 1, true)
    count = count + 1
    columns.groups[count] = groups[index]
    columns.errors[count] = text
    columns.details[count] = line_end and string.sub(details, 1, line_end - 1) or details
    columns.origins[count] = get_error_origin(text, details)
    columns.failures[count] = failures[index] or ""
    columns.pauses[count] = pause
    columns.streaks[count] = streaks[index] and get_streak_start(groups[index], streaks[index]) or ""
    work = work + LISTED_GROUP_COST + #details + 2 * (#text + #pause) -- The last two are also sent.
  end
end

-- List the groups on a page of `errors`, {group, error, …}, except for those that are also in `unhandled`.
local function add_page(entries)
  local scanned = {}
  for index = 1, #entries / 2 do scanned[index] = entries[2 * index - 1] end
  local unhandled = read_fields("unhandled", scanned)
  local groups = {}
  local errors = {}
  for index = 1, #scanned do
    if unhandled[index] then
      work = work + SKIPPED_GROUP_COST
    else
      groups[#groups + 1] = scanned[index]
      errors[#groups] = entries[2 * index]
    end
  end
  if #groups > 0 then add_groups(groups, errors) end
end

local page_size = format_int(math.min(limit, CHUNK_SIZE))
repeat
  local entries
  cursor, entries = unpack(redis.call("HSCAN", shard.prefix .. ":errors", cursor, "COUNT", page_size))
  work = work + COMMAND_COST
  if #entries > 0 then add_page(entries) end
until cursor == "0" or count >= limit or work >= BUDGET
local total = math.max(0, shard.size.errors - shard.size.unhandled) -- Every group in `unhandled` is in `errors` too.
local reply = { total, cursor, shard.now_ms }
for _, name in ipairs({ "groups", "errors", "details", "origins", "failures", "pauses", "streaks" }) do
  table.insert(reply, table.concat(columns[name], SEPARATOR))
end
return reply
