-- rank: list the top groups in a given order, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] order   string   messages (largest first; the first page includes the largest groups recorded in
--                          `deep`) | held (longest paused or halted first) | waiting (longest due first; a
--                          single page)
-- ARGV[2] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[3] names   integer  approximate groups to scan; small hashes are read in full
-- ARGV[4] limit   integer  how many to return; 0 only counts halted groups
-- Reply {total groups, cursor, halted groups on this page, {group, value, …}}, in descending order of value
--   value  the message count, or the negated time in ms at which the group was paused, halted or became due
-- Invariants: read-only. Ties keep their hash order.
--@include open_shard
--@include format_int
local order, cursor = ARGV[1], ARGV[2]
local page_size, limit = ARGV[3], tonumber(ARGV[4])
local shard = open_shard(KEYS[1], { "prio", "paused", "deep", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local top, cutoff, count = {}, -math.huge, 0

local function comes_first(a, b)
  if a[2] ~= b[2] then return a[2] > b[2] end
  return a[3] < b[3]
end

local function trim_top()
  table.sort(top, comes_first)
  for index = #top, limit + 1, -1 do top[index] = nil end
  if top[limit] then cutoff = top[limit][2] end
end

local function consider(group, value)
  count = count + 1
  if value <= cutoff then return end
  top[#top + 1] = { group, value, count }
  if #top >= 2 * limit then trim_top() end
end

local total, next_cursor, halted = 0, "0", 0
if order == "waiting" then
  local now = string.format("%.3f", shard.now)
  for tier = 4, 0, -1 do
    local ready = prefix .. ":ready:" .. format_int(tier)
    local due = redis.call("ZRANGE", ready, "-inf", now, "BYSCORE", "LIMIT", "0", format_int(limit), "WITHSCORES")
    for index = 1, #due, 2 do consider(due[index], -tonumber(due[index + 1])) end
    total = total + redis.call("ZCOUNT", ready, "-inf", now)
  end
elseif order == "held" then
  local page = redis.call("HSCAN", prefix .. ":paused", cursor, "COUNT", page_size)
  for index = 1, #page[2], 2 do
    local group, record = page[2][index], page[2][index + 1]
    if string.sub(record, 1, 6) == "halted" then halted = halted + 1 end
    if limit > 0 and group ~= "" then -- The empty field holds the queue's flags.
      consider(group, -(tonumber(string.match(record, "^%a+ (%d+)")) or 0))
    end
  end
  total, next_cursor = shard.size.paused - (shard.flags ~= "" and 1 or 0), page[1]
else
  local list, seen = prefix .. ":q:", {}
  local function measure(group)
    local depth = not seen[group] and redis.pcall("LLEN", list .. group)
    if type(depth) == "number" and depth > 0 then consider(group, depth) end
  end
  if cursor == "0" then
    local deep = redis.call("ZRANGE", prefix .. ":deep", 0, format_int(limit - 1), "REV")
    for _, group in ipairs(deep) do
      measure(group)
      seen[group] = true
    end
  end
  local page = redis.call("HSCAN", prefix .. ":prio", cursor, "COUNT", page_size)
  for index = 1, #page[2], 2 do measure(page[2][index]) end
  total, next_cursor = shard.size.prio, page[1]
end
trim_top()
local reply = {}
for _, entry in ipairs(top) do reply[#reply + 1], reply[#reply + 2] = entry[1], format_int(entry[2]) end
return { total, next_cursor, halted, reply }
