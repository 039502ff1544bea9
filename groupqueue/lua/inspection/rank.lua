-- rank: find the groups that come first in an order, page by page.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] order   messages (most first; the first page has the largest groups of all, if they have hundreds) |
--                 held (longest first) | waiting (due the longest first; all of them on one page)
-- ARGV[2] cursor  string   "0" at first, then what the last reply said, until "0"
-- ARGV[3] names   integer  about how many groups to look at; a small hash is read as a whole
-- ARGV[4] limit    integer  how many to return; 0 only counts halted groups
-- Reply {groups in all, cursor, halted groups on this page, {group, number, …}}, the largest number first: of
--   messages, or the ms since which it is held or due as a negative number
-- Invariants: nothing is written. Groups with equal numbers keep the order of the hash.
--@include open_shard
--@include format_int
local shard = open_shard(KEYS[1], { "prio", "paused", "deep", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, order, most = shard.prefix, ARGV[1], tonumber(ARGV[4])
local best, least, count = {}, -math.huge, 0

local function comes_first(one, other)
  if one[2] ~= other[2] then return one[2] > other[2] end
  return one[3] < other[3]
end

local function keep_best()
  table.sort(best, comes_first)
  for index = #best, most + 1, -1 do best[index] = nil end
  if best[most] then least = best[most][2] end
end

local function consider(group, number)
  count = count + 1
  if number <= least then return end
  best[#best + 1] = { group, number, count }
  if #best >= 2 * most then keep_best() end
end

local total, following, halted = 0, "0", 0
if order == "waiting" then
  local now = string.format("%.3f", shard.now)
  for tier = 4, 0, -1 do
    local ready = prefix .. ":ready:" .. format_int(tier)
    local due = redis.call("ZRANGE", ready, "-inf", now, "BYSCORE", "LIMIT", "0", format_int(most), "WITHSCORES")
    for index = 1, #due, 2 do consider(due[index], -tonumber(due[index + 1])) end
    total = total + redis.call("ZCOUNT", ready, "-inf", now)
  end
elseif order == "held" then
  local page = redis.call("HSCAN", prefix .. ":paused", ARGV[2], "COUNT", ARGV[3])
  for index = 1, #page[2], 2 do
    local group, why = page[2][index], page[2][index + 1]
    if string.sub(why, 1, 6) == "halted" then halted = halted + 1 end
    if most > 0 and group ~= "" then -- "": see set_flag
      consider(group, -(tonumber(string.match(why, "^%a+ (%d+)")) or 0))
    end
  end
  total, following = shard.size.paused - (shard.flags ~= "" and 1 or 0), page[1]
else
  local list, seen = prefix .. ":q:", {}
  local function measure(group)
    local depth = not seen[group] and redis.pcall("LLEN", list .. group)
    if type(depth) == "number" and depth > 0 then consider(group, depth) end
  end
  if ARGV[2] == "0" then
    local deep = redis.call("ZRANGE", prefix .. ":deep", 0, format_int(most - 1), "REV")
    for _, group in ipairs(deep) do
      measure(group)
      seen[group] = true
    end
  end
  local page = redis.call("HSCAN", prefix .. ":prio", ARGV[2], "COUNT", ARGV[3])
  for index = 1, #page[2], 2 do measure(page[2][index]) end
  total, following = shard.size.prio, page[1]
end
keep_best()
local reply = {}
for _, one in ipairs(best) do reply[#reply + 1], reply[#reply + 2] = one[1], format_int(one[2]) end
return { total, following, halted, reply }
