-- Read the ids of stored messages.

--@define read_id_page
-- Read the ids of `count` items, each a group and a cursor, that start at ARGV[offset]. Return the reply of `scan_ids`:
-- {version, {id, …}, items finished, cursor of the next item or ""}. The version changes if messages have moved in a
-- way that a scan could miss. The caller must type-check `paused`, `dead` and `scheduled:data`.
--@include reset_read_budget
--@include format_int
--@include get_scan_version
--@include try_read
--@include get_lease_name
--@include read_dead_letters
local IDS_PER_READ = 32

local function collect_id(shard, ids, element)
  table.insert(ids, string.sub(element, 1, ID_LENGTH))
  shard.read_budget = shard.read_budget - 1
  shard.read_budget_bytes = shard.read_budget_bytes - #element
end

-- There is a reader for each source. It adds the next ids of one item to `ids`, and returns the item's next cursor,
-- or nil if the item is finished.
local id_readers = {}

-- Look for one message outside its group's list: among the scheduled messages, and in a subgroup.
-- For this source, an item has the message's id in place of a cursor.
function id_readers.messages(shard, ids, group, id)
  local is_scheduled = redis.call("HEXISTS", shard.prefix .. ":scheduled:data", id) == 1
  if is_scheduled or get_lease_name(shard, group, id) ~= group then collect_id(shard, ids, id) end
  return nil
end

-- Read a group's list backwards, so that removing heads between two calls skips nothing. The cursor is the number
-- of unread messages at the front, or "" for all.
function id_readers.groups(shard, ids, group, cursor)
  local list = shard.prefix .. ":q:" .. group
  local unread = tonumber(cursor)
  if not unread then unread = try_read("LLEN", list) or 0 end
  if unread == 0 then return nil end
  local first = math.max(0, unread - IDS_PER_READ)
  local elements = redis.call("LRANGE", list, format_int(first), format_int(unread - 1))
  if #elements == 0 then return "" end -- The list has shrunk: continue at its new end.
  for _, element in ipairs(elements) do collect_id(shard, ids, element) end
  if first == 0 then return nil end
  return format_int(first)
end

-- Read the dead letters. The cursor is the id of the last entry that was read, or "".
function id_readers.dead(shard, ids, _, cursor)
  local start = cursor == "" and "-" or "(" .. cursor
  local entries = read_dead_letters(shard, start, "+", IDS_PER_READ)
  for _, entry in ipairs(entries) do
    if entry.fields.element then collect_id(shard, ids, entry.fields.element) end
  end
  if #entries < IDS_PER_READ then return nil end
  return entries[#entries].id
end

local function read_id_page(shard, source, count, offset)
  reset_read_budget(shard)
  local reader = id_readers[source]
  local ids = {}
  local finished = 0
  local next_cursor -- Set while the current item is partly read.
  while finished < count and shard.read_budget > 0 and shard.read_budget_bytes > 0 do
    local item_offset = offset + 2 * finished
    local group = ARGV[item_offset]
    local cursor = next_cursor or ARGV[item_offset + 1]
    next_cursor = reader(shard, ids, group, cursor)
    if not next_cursor then finished = finished + 1 end
  end
  return { get_scan_version(shard), ids, finished, next_cursor or "" }
end
