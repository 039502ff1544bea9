-- scan_messages: read the messages of one source, one page per call; see payloads/search.py.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] source     halted | dead | queued | scheduled
-- ARGV[2] limit      integer  1..500
-- ARGV[3] cursor     string   "0" at first; then a scan cursor, or the last dead letter that was read
-- ARGV[4] following  string   the scan cursor that followed `cursor` in the previous call
-- ARGV[5] name       string   the last group or scheduled id that was read at `cursor`, or ""
-- ARGV[6] unread     integer  how many messages at the front of that group's list are unread
-- Reply {{{group, element, dead letter entry or ""}, …}, position}
--   position  {cursor, following, name, unread} for the next call; absent after the last page
-- Invariants: read-only. A message that stays in its source throughout the scan is returned at least once, unless
-- a redrive puts others ahead of it. Lists are read backwards, so that removing heads skips nothing. A call stops
-- after about 2,000 steps or 4 MB.
--@include open_shard
--@include reset_read_budget
--@include format_int
--@include try_read
--@include parse_scheduled_group
--@include read_dead_letters
local CHUNK_SIZE = 8 -- Small, because messages can be large.
local HASHES = { halted = ":paused", queued = ":prio", scheduled = ":scheduled:data" }

local source, limit = ARGV[1], tonumber(ARGV[2])
local cursor, following = ARGV[3], ARGV[4]
local name, unread = ARGV[5], tonumber(ARGV[6])
local shard = open_shard(KEYS[1], { "prio", "paused", "dead", "scheduled:data" })
local prefix, rows = shard.prefix, {}
reset_read_budget(shard)

local function has_room()
  return #rows < limit and shard.read_budget > 0 and shard.read_budget_bytes > 0
end

local function add(group, element, entry)
  rows[#rows + 1] = { group, element, entry or "" }
  shard.read_budget_bytes = shard.read_budget_bytes - #element
end

local function pause_scan()
  return { rows, { cursor, following, name, unread } }
end

local function scan_dead_letters()
  while has_room() do
    local count = math.min(CHUNK_SIZE, limit - #rows)
    local start = cursor == "0" and "+" or "(" .. cursor
    local entries, _, has_more = read_dead_letters(shard, start, "-", count, true)
    for _, entry in ipairs(entries) do
      cursor = entry[1]
      add(entry.fields.group or "", entry.fields.element or "", cursor)
    end
    if not has_more then return { rows } end
  end
  return pause_scan()
end

-- Read the messages that `name` refers to, among the first `count` of a list. Return how many are still unread.
local function read_messages(count)
  shard.read_budget = shard.read_budget - 1
  if source == "scheduled" then
    local data = redis.call("HGET", prefix .. ":scheduled:data", name) or ""
    local group = parse_scheduled_group(data)
    add(group, string.sub(data, 11 + #group))
    return 0
  end
  local list = prefix .. ":q:" .. name
  local halted = string.sub(redis.call("HGET", prefix .. ":paused", name) or "", 1, 6) == "halted" and 1 or 0
  local first = source == "queued" and halted or 0
  count = math.min(count, try_read("LLEN", list) or 0, source == "halted" and halted or count)
  while count > first do
    if not has_room() then return count end
    local start = math.max(first, count - math.min(CHUNK_SIZE, limit - #rows))
    local elements = redis.call("LRANGE", list, format_int(start), format_int(count - 1))
    for index = #elements, 1, -1 do add(name, elements[index]) end
    count = start
  end
  return 0
end

local function scan_hash()
  if unread > 0 then unread = read_messages(unread) end
  while has_room() do
    -- Read one bucket at a time, so that a later call finds the same names at this cursor.
    local page, names = redis.call("HSCAN", prefix .. HASHES[source], cursor, "COUNT", "1"), {}
    if page[1] ~= following then name = "" end
    following = page[1]
    for index = 1, #page[2], 2 do
      if page[2][index] > name then names[#names + 1] = page[2][index] end
    end
    table.sort(names)
    for _, next_name in ipairs(names) do
      if not has_room() then return pause_scan() end
      name = next_name
      unread = read_messages(math.huge)
      if unread > 0 then return pause_scan() end
    end
    if following == "0" then return { rows } end
    cursor, name = following, ""
    shard.read_budget = shard.read_budget - 1
  end
  return pause_scan()
end

if source == "dead" then return scan_dead_letters() end
return scan_hash()
