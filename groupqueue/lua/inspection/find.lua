-- find: search for groups by partial name, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] source   string   prio (groups with messages) | paused (includes empty groups)
-- ARGV[2] cursor   string   scan cursor; starts and ends at "0"
-- ARGV[3] names    integer  approximate names to scan; small hashes are read in full
-- ARGV[4] pattern  string   HSCAN match pattern
-- ARGV[5] text     string   prefix matches come first, and an exact match is always included
-- ARGV[6] limit    integer  1..200; how many groups to return besides exact matches
-- Reply {now_ms, total names, cursor, matches omitted from this page, {group, …}}
--   The exact-match rows come first and may describe groups that do not exist.
--   group  {name, value, …}, see describe_group in inspection/_rows.lua
-- Invariants: read-only. Subgroups are skipped.
--@include open_shard
--@include describe_group
--@include flatten
--@include get_parent_group
local source, cursor, page_size = ARGV[1], ARGV[2], ARGV[3]
local pattern, text, limit = ARGV[4], ARGV[5], tonumber(ARGV[6])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix_matches, other_matches, rows, omitted, lowered = {}, {}, {}, 0, string.lower(text)
local page = redis.call("HSCAN", shard.prefix .. ":" .. source, cursor, "MATCH", pattern, "COUNT", page_size)

local function add(group) rows[#rows + 1] = flatten(describe_group(shard, group)) end

if source == "prio" and cursor == "0" then
  add(text)
  if lowered ~= text then add(lowered) end
end
local max_rows = #rows + limit -- Exact matches may not exist, so they do not count towards the limit.
for index = 1, #page[2], 2 do
  local group = page[2][index]
  if group ~= "" and group ~= text and group ~= lowered and not get_parent_group(group) then
    local matches = string.lower(string.sub(group, 1, #text)) == lowered and prefix_matches or other_matches
    if #matches < limit then matches[#matches + 1] = group else omitted = omitted + 1 end
  end
end
for _, matches in ipairs({ prefix_matches, other_matches }) do
  for _, group in ipairs(matches) do
    if #rows < max_rows then add(group) else omitted = omitted + 1 end
  end
end
return { shard.now_ms, shard.size[source], page[1], omitted, rows }
