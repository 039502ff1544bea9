-- scan_messages: read the messages of one source, one page per call; see reports/payload_finder.py.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] source     halted | dead | queued | scheduled | moving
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
-- A claim can move a queued message to a subgroup that the scan has passed. The source "moving" is therefore "queued"
-- with a second pass over the subgroups, if the shard has concurrent groups.
--@include open_shard
--@include reset_read_budget
--@include format_int
--@include try_read
--@include parse_scheduled_group
--@include read_dead_letters
--@include is_halted_group
--@include each_pair
--@include has_flag
--@include get_parent_group
--@include parse_scheduled_element
local CHUNK_SIZE = 8 -- Small, because messages can be large.
local HASHES = { halted = ":paused", queued = ":prio", moving = ":prio", scheduled = ":scheduled:data" }
local SECOND_PASS = "+" -- Precedes the cursor.

local source = ARGV[1]
local limit = tonumber(ARGV[2])
-- Where the scan stands. A call can stop within a page of a hash, and even within one group's list.
local position = { cursor = ARGV[3], following = ARGV[4], name = ARGV[5], unread = tonumber(ARGV[6]) }
local is_second_pass = source == "moving" and string.sub(position.cursor, 1, 1) == SECOND_PASS
if is_second_pass then position.cursor = string.sub(position.cursor, 2) end
local shard = open_shard(KEYS[1], { "prio", "paused", "dead", "scheduled:data" })
local prefix = shard.prefix
local rows = {}
reset_read_budget(shard)

local function has_room()
  return #rows < limit and shard.read_budget > 0 and shard.read_budget_bytes > 0
end

local function get_chunk_size()
  return math.min(CHUNK_SIZE, limit - #rows)
end

local function add_row(group, element, entry_id)
  table.insert(rows, { group, element, entry_id or "" })
  shard.read_budget_bytes = shard.read_budget_bytes - #element
end

-- Read dead letters while there is room. Return whether the scan is finished.
local function scan_dead_letters()
  local newest_first = true
  while has_room() do
    local start = position.cursor == "0" and "+" or "(" .. position.cursor
    local entries, _, has_more = read_dead_letters(shard, start, "-", get_chunk_size(), newest_first)
    for _, entry in ipairs(entries) do
      add_row(entry.fields.group or "", entry.fields.element or "", entry.id)
      position.cursor = entry.id
    end
    if not has_more then return true end
  end
  return false
end

local function read_scheduled(id)
  local data = redis.call("HGET", prefix .. ":scheduled:data", id) or ""
  add_row(parse_scheduled_group(data), parse_scheduled_element(data))
end

-- Read the first `unread` messages of a group, backwards, while there is room. Return how many are still unread.
local function read_group(group, unread)
  local list = prefix .. ":q:" .. group
  local first = 0
  local stop = math.min(unread, try_read("LLEN", list) or 0)
  -- The head of a halted group belongs to the source "halted", and every other message belongs to "queued".
  local halted_messages = is_halted_group(shard, group) and 1 or 0
  if source == "halted" then
    stop = math.min(stop, halted_messages)
  else
    first = halted_messages
  end
  while stop > first do
    if not has_room() then return stop end
    local start = math.max(first, stop - get_chunk_size())
    local elements = redis.call("LRANGE", list, format_int(start), format_int(stop - 1))
    for index = #elements, 1, -1 do add_row(group, elements[index]) end
    stop = start
  end
  return 0
end

-- Read the scheduled message or the group that `position.name` names, and update `position.unread`.
local function read_current_name()
  shard.read_budget = shard.read_budget - 1
  if source == "scheduled" then
    read_scheduled(position.name)
    position.unread = 0
  elseif is_second_pass and not get_parent_group(position.name) then
    position.unread = 0
  else
    position.unread = read_group(position.name, position.unread)
  end
end

-- Return the names at the current cursor that come after `position.name`, in order. Update `position.following`.
local function list_remaining_names()
  -- Read one bucket of the hash at a time, so that a later call finds the same names at this cursor.
  local following, entries = unpack(redis.call("HSCAN", prefix .. HASHES[source], position.cursor, "COUNT", "1"))
  -- If the page ends elsewhere than in the previous call, the hash has changed and the page may have other names.
  -- Start the page again, so that none are skipped.
  if following ~= position.following then position.name = "" end
  position.following = following
  local names = {}
  for name in each_pair(entries) do
    if name > position.name then table.insert(names, name) end
  end
  table.sort(names)
  return names
end

-- Read the messages of each name in the source's hash while there is room. Return whether the scan is finished.
local function scan_hash()
  if position.unread > 0 then read_current_name() end -- The previous call stopped within this group.
  while has_room() do
    for _, name in ipairs(list_remaining_names()) do
      if not has_room() then return false end
      position.name = name
      position.unread = math.huge -- All of its messages.
      read_current_name()
      if position.unread > 0 then return false end
    end
    if position.following == "0" then return true end
    position.cursor = position.following
    position.name = ""
    shard.read_budget = shard.read_budget - 1 -- Even an empty page costs a step.
  end
  return false
end

local is_finished
if source == "dead" then
  is_finished = scan_dead_letters()
else
  is_finished = scan_hash()
end
local needs_second_pass = is_finished and source == "moving" and not is_second_pass and has_flag(shard, "wide")
if needs_second_pass then return { rows, { SECOND_PASS .. "0", "0", "", 0 } } end
if is_finished then return { rows } end
if is_second_pass then position.cursor = SECOND_PASS .. position.cursor end
return { rows, { position.cursor, position.following, position.name, position.unread } }
