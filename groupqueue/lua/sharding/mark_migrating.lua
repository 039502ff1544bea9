-- mark_migrating: mark the groups that must migrate and their related data, one page per call.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string  from the last reply, once its rows are delivered; "" at first
-- Reply {cursor or "" at the end, last fencing token, {{kind, name, value, …}, …}}
--   The rows belong to no known group, so the caller passes them to `unpack` on every other shard.
-- Invariants: groups keep running. Scripts mark any data that they write during the scan; see
-- mark_for_migration. The cursor is stored with the results, so a failover rolls back both. The scan restarts
-- on a different server, because SCAN cursors are not portable. sharding/_migration.lua describes the protocol.
--
-- To mark a group is to add it to `leaving`, if it belongs in another shard. A mark can also name related data for
-- `pack`: "key <name>" moves a key with the group, and "copy <name>" copies it. A durable queue keeps a database row
-- for each message, and the shard lists their ids in `kept:<database>`. `relayed:<database>` has the ids of the outbox
-- messages that the shard has stored. An id's score is negative until its outbox row is deleted.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include is_listed
--@include hash_group
--@include mark_for_migration
--@include mark_dead_letters
--@include parse_scheduled_group
--@include parse_kept
--@include is_kept
--@include each_pair
--@include get_last_token
-- What to scan: the keys with these names, and then "keys", which is the whole keyspace. Messages move from earlier
-- sources to later ones, so in this order a message that moves during the scan is still found.
local SOURCES = "scheduled:data prio paused rates dead keys"
local PAGE_SIZE = "1000"
local SCHEDULED_PAGE_SIZE = "50" -- Smaller, because the values are whole messages.
local END_OF_SCAN = "all" -- The position after the last page.

local delivered_position = ARGV[1] -- The caller's cursor is a position; see open_scan.
local shard = open_shard(KEYS[1], { "fence", "meta", "leaving", "move", "dead", "scheduled" })
local prefix = shard.prefix
local move_key = prefix .. ":move"
local shared_rows = {} -- The rows of the reply.

-- Update and return the `listed` field of `move`: the position to scan next or, once the scan has finished, a value for
-- which is_listed is true. It only advances past a page once the caller has delivered that page's rows, so a lost reply
-- makes the next call read the same page again.
local function advance_position()
  -- `listed` is the position of the current page, and `following` is the position that the page's reply returned.
  local listed, following = unpack(redis.call("HMGET", move_key, "listed", "following"))
  local is_page_delivered = delivered_position == following
  if is_page_delivered and not is_listed(listed) then
    listed = following == END_OF_SCAN and LIST_COMPLETE or following
    redis.call("HSET", move_key, "listed", listed)
  elseif listed == LIST_SEALED and shard.move.phase == "listing" then
    -- Version 0.1 may end the scan with this value, but only `seal` should seal the list.
    listed = LIST_COMPLETE
    redis.call("HSET", move_key, "listed", listed)
  end
  return listed
end

local function get_run_id()
  local info = redis.pcall("INFO", "server")
  if type(info) ~= "string" then return "unknown" end
  return string.match(info, "run_id:(%x+)") or "unknown"
end

-- Decode a position, "<server's run id> <cursor in the first source> <unfinished source> …". Start a new scan if
-- there is no position, or if another server stored it.
local function open_scan(position)
  local run_id = get_run_id()
  local stored_run_id, cursor, source_names = string.match(position or "", "^(%S+) (%S+) (.*)$")
  if stored_run_id ~= run_id then
    cursor = "0"
    source_names = SOURCES
  end
  local sources = {}
  for source in string.gmatch(source_names, "%S+") do table.insert(sources, source) end
  return { run_id = run_id, cursor = cursor, sources = sources }
end

local function format_position(scan)
  if #scan.sources == 0 then return END_OF_SCAN end
  return scan.run_id .. " " .. scan.cursor .. " " .. table.concat(scan.sources, " ")
end

-- In a sharded queue, `name` is "dedup:<key>\255<group>". The value starts with the id of the original message.
local function mark_dedup_key(key, name)
  local stored = try_read("GET", key)
  if not stored then return end
  local group = string.match(name, "\255(.*)$")
  if not group then
    -- The key was stored before the queue was sharded. Its group is unknown, so shard 0 copies it to every shard.
    if shard.number == 0 then
      local ttl_ms = redis.call("PTTL", key)
      table.insert(shared_rows, { "key", name, format_int(ttl_ms), "string", stored })
    end
    return
  end
  if group == "" then group = string.sub(stored, 1, ID_LENGTH) end -- An ungrouped message has its id as its group.
  local belonged_here = hash_group(group) % shard.move.previous_shards == shard.number
  if belonged_here then
    mark_for_migration(shard, group, "copy " .. name)
  elseif shard.move.phase == "listing" then
    -- No group has arrived yet in this phase, so the key is left over from an earlier resharding.
    redis.call("DEL", key)
  end
end

-- Return the group with which the key "<family>:<suffix>" must migrate, or a false value if it needs no mark.
local function find_group_of_key(key, family, suffix)
  if family == "tat" then
    return suffix -- `tat:<group>` is the state of the group's rate limiter.
  elseif family == "removed" then
    return string.sub(suffix, 2) -- A removed pause or rate: a letter, then the group; see record_control.
  elseif family == "resumed" then
    return string.match(suffix, "^P(.+)") -- Only "P<group>" belongs to a group; see record_resume.
  elseif family == "result" then
    return try_read("LINDEX", key, "0") -- A task's record starts with its group.
  elseif family == "receipt" then
    return string.match(try_read("GET", key) or "", " (.*)$") -- A receipt is "<outcome> <group>".
  elseif family == "schedule" or family == "task" then
    local values = try_read("HMGET", key, "group")
    return values and values[1]
  end
  return nil
end

-- Mark a page of the shard's keys, and return the next cursor.
local function scan_keys(scan)
  local next_cursor, keys = unpack(redis.call("SCAN", scan.cursor, "MATCH", prefix .. ":*", "COUNT", PAGE_SIZE))
  for _, key in ipairs(keys) do
    local name = string.sub(key, #prefix + 2)
    local family, suffix = string.match(name, "^(%a+):(.+)$")
    if family == "dedup" then
      mark_dedup_key(key, name)
    elseif family == "relayed" or family == "kept" then
      table.insert(scan.sources, name) -- This key has entries for many groups, so it needs a scan of its own.
    else
      local group = find_group_of_key(key, family, suffix)
      if group then mark_for_migration(shard, group, "key " .. name) end
    end
  end
  return next_cursor
end

-- Copy a page of `relayed:<database>`, which doesn't name any groups, to every shard. Return the next cursor.
local function scan_relayed(source, cursor)
  local next_cursor, entries = unpack(read("ZSCAN", prefix .. ":" .. source, cursor, "COUNT", PAGE_SIZE))
  for id, score in each_pair(entries) do
    -- The entry of a durable queue's message only moves together with the message; see pack_kept.
    if not is_kept(shard, id) then
      local is_row_deleted = tonumber(score) > 0
      table.insert(shared_rows, { "relayed", source, id, is_row_deleted and "deleted" or "" })
    end
  end
  return next_cursor
end

-- Copy the settings of the whole queue from shard 0 to every shard, given the empty field of a hash. In `rates`, that
-- field is the queue's rate. In `paused`, it has the flags, so the queue may be stopped or have paused topics.
local function share_queue_settings(source, value)
  if shard.number ~= 0 then return end
  if source == "rates" then
    table.insert(shared_rows, { "field", WHOLE_QUEUE, "rates", value })
    return
  end
  for _, kind in ipairs({ "stopped", "topics" }) do
    local record = redis.call("HGET", prefix .. ":meta", kind)
    if record then table.insert(shared_rows, { kind, "", record }) end
  end
end

-- Mark a page of a hash, and return the next cursor. The fields of `kept:<database>` and `scheduled:data` are message
-- ids, and the fields of the other hashes are groups.
local function scan_hash(source, cursor)
  local page_size = source == "scheduled:data" and SCHEDULED_PAGE_SIZE or PAGE_SIZE
  local next_cursor, entries = unpack(read("HSCAN", prefix .. ":" .. source, cursor, "COUNT", page_size))
  for field, value in each_pair(entries) do
    if string.find(source, "^kept") then
      local _, group = parse_kept(field, value)
      mark_for_migration(shard, group, "kept " .. field, "+inf") -- Packed last; see packers.kept.
    elseif source == "scheduled:data" then
      local due = redis.call("ZSCORE", prefix .. ":scheduled", field) or "0"
      mark_for_migration(shard, parse_scheduled_group(value), "scheduled " .. field, due)
    elseif field == "" then
      share_queue_settings(source, value)
    else
      mark_for_migration(shard, field)
    end
  end
  return next_cursor
end

-- Mark a page of the first unfinished source. Return the next cursor, which is "0" after the source's last page.
local function scan_page(scan)
  local source = scan.sources[1]
  if source == "dead" then
    local is_finished = mark_dead_letters(shard)
    return is_finished and "0" or "1" -- mark_dead_letters stores its own cursor, so "1" only means "unfinished".
  end
  if source == "keys" then return scan_keys(scan) end
  if string.find(source, "^relayed") then return scan_relayed(source, scan.cursor) end
  return scan_hash(source, scan.cursor)
end

local last_token = get_last_token(shard)
local position = advance_position()
if is_listed(position) then return { "", last_token, {} } end

local scan = open_scan(position)
scan.cursor = scan_page(scan)
if scan.cursor == "0" then table.remove(scan.sources, 1) end
local next_position = format_position(scan)
redis.call("HSET", move_key, "following", next_position)
return { next_position, last_token, shared_rows }
