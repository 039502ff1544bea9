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
--@include each_pair
--@include count_held_groups
local order = ARGV[1]
local cursor = ARGV[2]
local page_size = ARGV[3]
local limit = tonumber(ARGV[4])
local shard = open_shard(KEYS[1], { "prio", "paused", "deep", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local list_prefix = prefix .. ":q:"
local top = {} -- The best candidates so far, as {group, value, sequence}.
local value_to_beat = -math.huge -- The lowest value in `top`, once that has been trimmed to `limit` candidates.
local considered = 0

local function comes_first(a, b)
  if a.value ~= b.value then return a.value > b.value end
  return a.sequence < b.sequence -- table.sort isn't stable.
end

-- Sort the candidates, and keep the first `limit` of them.
local function trim_top()
  table.sort(top, comes_first)
  for index = #top, limit + 1, -1 do top[index] = nil end
  if top[limit] then value_to_beat = top[limit].value end
end

local function consider(group, value)
  considered = considered + 1
  if value <= value_to_beat then return end
  table.insert(top, { group = group, value = value, sequence = considered })
  if #top >= 2 * limit then trim_top() end -- Sorting after every candidate would be slow.
end

-- Each of the three scans considers a page of groups, and returns the other values of the reply.
local function scan_waiting()
  local now = string.format("%.3f", shard.now)
  local total = 0
  for tier = 4, 0, -1 do
    local ready = prefix .. ":ready:" .. format_int(tier)
    local entries = redis.call("ZRANGE", ready, "-inf", now, "BYSCORE", "LIMIT", "0", format_int(limit), "WITHSCORES")
    for group, due in each_pair(entries) do
      consider(group, -tonumber(due)) -- Negated, so that the earliest time ranks first.
    end
    total = total + redis.call("ZCOUNT", ready, "-inf", now)
  end
  return { total = total, cursor = "0", halted = 0 }
end

local function scan_held()
  local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":paused", cursor, "COUNT", page_size))
  local halted = 0
  for index = 1, #entries, 2 do
    local group = entries[index]
    local record = entries[index + 1] -- "paused <ms> <reason>" or "halted <ms> <reason>".
    if string.sub(record, 1, 6) == "halted" then halted = halted + 1 end
    if limit > 0 and group ~= "" then -- The empty field holds the queue's flags.
      local since_ms = tonumber(string.match(record, "^%a+ (%d+)")) or 0
      consider(group, -since_ms) -- Negated, so that the earliest time ranks first.
    end
  end
  return { total = count_held_groups(shard), cursor = next_cursor, halted = halted }
end

local function consider_depth(group)
  local depth = redis.pcall("LLEN", list_prefix .. group) -- Skip a key of the wrong type.
  if type(depth) == "number" and depth > 0 then consider(group, depth) end
end

local function scan_messages()
  local is_considered = {}
  if cursor == "0" then
    -- Start with the groups that are known to be large, because the caller may not scan every page.
    for _, group in ipairs(redis.call("ZRANGE", prefix .. ":deep", 0, format_int(limit - 1), "REV")) do
      consider_depth(group)
      is_considered[group] = true
    end
  end
  local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":prio", cursor, "COUNT", page_size))
  for index = 1, #entries, 2 do
    local group = entries[index]
    if not is_considered[group] then consider_depth(group) end
  end
  return { total = shard.size.prio, cursor = next_cursor, halted = 0 }
end

local page
if order == "waiting" then
  page = scan_waiting()
elseif order == "held" then
  page = scan_held()
else
  page = scan_messages()
end
trim_top()
local ranking = {}
for _, candidate in ipairs(top) do
  table.insert(ranking, candidate.group)
  table.insert(ranking, format_int(candidate.value))
end
return { page.total, page.cursor, page.halted, ranking }
