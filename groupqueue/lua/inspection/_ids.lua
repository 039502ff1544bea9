-- Read the ids of stored messages.

--@define read_id_page
-- Return the reply of `scan_ids` for the items that start at ARGV[offset]. The caller must type-check `paused`,
-- `dead` and `scheduled:data`.
--@include reset_read_budget
--@include format_int
--@include get_scan_version
--@include try_read
--@include get_lease_name
--@include read_dead_letters
local function read_id_page(shard, source, count, offset)
  local PAGE_SIZE = 32
  local prefix, ids = shard.prefix, {}
  reset_read_budget(shard)

  local function collect(element)
    ids[#ids + 1] = string.sub(element, 1, ID_LENGTH)
    shard.read_budget = shard.read_budget - 1
    shard.read_budget_bytes = shard.read_budget_bytes - #element
  end

  -- Each reader returns the next cursor, or nil when its item is finished.
  local readers = {}

  function readers.messages(group, id)
    if redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 or get_lease_name(shard, group, id) ~= group then
      collect(id)
    end
  end

  function readers.groups(group, cursor)
    local list = prefix .. ":q:" .. group
    local unread = tonumber(cursor) or try_read("LLEN", list) or 0
    if unread == 0 then return nil end
    local first = math.max(0, unread - PAGE_SIZE)
    local elements = redis.call("LRANGE", list, format_int(first), format_int(unread - 1))
    for _, element in ipairs(elements) do collect(element) end
    if #elements == 0 then return "" end -- The list has shrunk: continue at its new end.
    return first > 0 and format_int(first) or nil
  end

  function readers.dead(_, cursor)
    local start = cursor == "" and "-" or "(" .. cursor
    local entries = read_dead_letters(shard, start, "+", PAGE_SIZE)
    for _, entry in ipairs(entries) do
      if entry.fields.element then collect(entry.fields.element) end
    end
    return #entries == PAGE_SIZE and entries[#entries][1] or nil
  end

  local reader = readers[source]
  local finished, cursor = 0, nil
  while finished < count and shard.read_budget > 0 and shard.read_budget_bytes > 0 do
    cursor = reader(ARGV[offset + 2 * finished], cursor or ARGV[offset + 1 + 2 * finished])
    if not cursor then finished = finished + 1 end
  end
  return { get_scan_version(shard), ids, finished, cursor or "" }
end
