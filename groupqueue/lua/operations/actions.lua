-- actions: read what operators have done, newest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] target  string   only what was done to that group or message; "" for all
-- ARGV[2] from    string   entry id to begin with, or +
-- ARGV[3] limit   integer  1..500
-- Reply {entry id from which to go on, or "", {{entry id, {field, value, …}}, …}}
-- Invariants: nothing is written; a call looks at a thousand entries.
--@include open_shard
local MAX_SEARCHED = 1000

local shard = open_shard(KEYS[1], { "log" })
local function is_about(fields, target)
  for index = 1, #fields, 2 do
    if fields[index] == "target" then return fields[index + 1] == target end
  end
  return false
end

local found, most = {}, ARGV[1] == "" and tonumber(ARGV[3]) or MAX_SEARCHED
local page = redis.call("XREVRANGE", shard.prefix .. ":log", ARGV[2], "-", "COUNT", most)
for _, entry in ipairs(page) do
  if ARGV[1] == "" or is_about(entry[2], ARGV[1]) then found[#found + 1] = entry end
  if #found == tonumber(ARGV[3]) then return { "(" .. entry[1], found } end
end
return { #page == most and "(" .. page[#page][1] or "", found }
