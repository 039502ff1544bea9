-- find: search for groups by partial name, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] source   string   prio (groups with messages) | paused (includes empty groups)
-- ARGV[2] cursor   string   scan cursor; starts and ends at "0"
-- ARGV[3] names    integer  approximate names to scan; small hashes are read in full
-- ARGV[4] pattern  string   HSCAN match pattern
-- ARGV[5] text     string   an exact match is always included; see select_matches for the order of the others
-- ARGV[6] limit    integer  1..200; how many groups to return besides exact matches
-- Reply {now_ms, total names, cursor, matches omitted from this page, {group, …}}
--   The exact-match rows come first and may describe groups that do not exist.
--   group  {name, value, …}, see describe_group in inspection/_rows.lua
-- Invariants: read-only. Subgroups are skipped.
--@include open_shard
--@include describe_group
--@include flatten
--@include get_parent_group
--@include is_last_part
local MIN_ID_LENGTH = 8

local source = ARGV[1]
local cursor = ARGV[2]
local page_size = ARGV[3]
local pattern = ARGV[4]
local text = ARGV[5]
local limit = tonumber(ARGV[6])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local lowercase_text = string.lower(text)

-- An ungrouped message's group is its id, a UUIDv7, which contains short numbers by chance.
local function is_chance_match(group)
  local may_be_id = #group == ID_LENGTH and string.sub(group, 13, 13) == "7"
  return #text < MIN_ID_LENGTH and may_be_id and string.find(group, "^01%x+$") ~= nil
end

-- Select the best partial matches on a page of the scan, beginning with the names whose last part is the text, and
-- then those that start with it. Return at most `limit` names, and the number of all partial matches.
local function select_matches(entries)
  local last_part_matches = {}
  local prefix_matches = {}
  local other_matches = {}
  local total = 0
  for index = 1, #entries, 2 do
    local group = entries[index]
    local is_exact = group == text or group == lowercase_text
    -- The empty field of `paused` holds the queue's flags.
    if group ~= "" and not is_exact and not get_parent_group(group) and not is_chance_match(group) then
      total = total + 1
      local matches = other_matches
      if is_last_part(lowercase_text, group) then
        matches = last_part_matches
      elseif string.lower(string.sub(group, 1, #text)) == lowercase_text then
        matches = prefix_matches
      end
      if #matches < limit then table.insert(matches, group) end
    end
  end
  local selected = last_part_matches
  for _, matches in ipairs({ prefix_matches, other_matches }) do
    for _, group in ipairs(matches) do
      if #selected < limit then table.insert(selected, group) end
    end
  end
  return selected, total
end

local rows = {}
local function add_row(group)
  table.insert(rows, flatten(describe_group(shard, group)))
end

-- The first page of a search has the exact matches. They may not exist, so they don't count towards the limit.
if source == "prio" and cursor == "0" then
  add_row(text)
  if lowercase_text ~= text then add_row(lowercase_text) end
end
local source_key = shard.prefix .. ":" .. source
local next_cursor, entries = unpack(redis.call("HSCAN", source_key, cursor, "MATCH", pattern, "COUNT", page_size))
local selected, total_matches = select_matches(entries)
for _, group in ipairs(selected) do add_row(group) end
return { shard.now_ms, shard.size[source], next_cursor, total_matches - #selected, rows }
