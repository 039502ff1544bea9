-- find: look for groups by a part of their names, page by page.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] source   prio (groups with messages) | paused (others, too)
-- ARGV[2] cursor   string   "0" at first, then what the last reply said, until "0"
-- ARGV[3] names    integer  about how many names to look at; a small hash is read as a whole
-- ARGV[4] pattern  string   which names are found, as HSCAN takes it
-- ARGV[5] text     string   groups whose names begin with it come first; a group of this name is found anyhow
-- ARGV[6] limit    integer  1..200; how many groups to return besides exact matches
-- Reply {now_ms, names in all, cursor, groups found on this page but not returned, {group, …}}; the first may
--   be no group at all
--   group  {name, value, …}, see describe_group in inspection/_rows.lua
-- Invariants: nothing is written; started messages of wide groups are passed over.
--@include open_shard
--@include describe_group
--@include flatten
--@include get_parent_group
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local source, text, limit = ARGV[1], ARGV[5], tonumber(ARGV[6])
local beginning, others, rows, left_out, lowered = {}, {}, {}, 0, string.lower(text)
local page = redis.call("HSCAN", shard.prefix .. ":" .. source, ARGV[2], "MATCH", ARGV[4], "COUNT", ARGV[3])

local function add(group) rows[#rows + 1] = flatten(describe_group(shard, group)) end

if source == "prio" and ARGV[2] == "0" then
  add(text)
  if lowered ~= text then add(lowered) end
end
local max_rows = #rows + limit -- the exact names may not exist, so they do not count
for index = 1, #page[2], 2 do
  local group = page[2][index]
  if group ~= "" and group ~= text and group ~= lowered and not get_parent_group(group) then
    local among = string.lower(string.sub(group, 1, #text)) == lowered and beginning or others
    if #among < limit then among[#among + 1] = group else left_out = left_out + 1 end
  end
end
for _, among in ipairs({ beginning, others }) do
  for _, group in ipairs(among) do
    if #rows < max_rows then add(group) else left_out = left_out + 1 end
  end
end
return { shard.now_ms, shard.size[source], page[1], left_out, rows }
