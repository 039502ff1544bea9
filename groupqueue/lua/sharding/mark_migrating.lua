-- mark_migrating: mark the groups that must migrate and their related data, one page per call.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string  from the last reply, once its rows are delivered; "" at first
-- Reply {cursor or "" at the end, last fencing token, {{kind, name, value, …}, …}}
--   The rows belong to no known group, so the caller passes them to `unpack` on every other shard.
-- Invariants: groups keep running. Scripts mark any data that they write during the scan; see
-- mark_for_migration. The cursor is stored with the results, so a failover rolls back both. The scan restarts
-- on a different server, because SCAN cursors are not portable.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include is_token
--@include is_listed
--@include hash_group
--@include mark_for_migration
--@include mark_dead_letters
--@include parse_scheduled_group
--@include parse_kept
--@include is_kept
-- The order matters: messages move from earlier sources to later ones.
local SOURCES, PAGE_SIZE = " scheduled:data prio paused rates dead keys", "1000"

local delivered_cursor = ARGV[1]
local shard = open_shard(KEYS[1], { "fence", "meta", "leaving", "move", "dead", "scheduled" })
local prefix, rows = shard.prefix, {}
local last_token = is_token(shard, shard.size.fence or "") and shard.size.fence or "0"
local listed, next_cursor = unpack(redis.call("HMGET", prefix .. ":move", "listed", "following"))
if delivered_cursor == next_cursor and not is_listed(listed) then
  listed = next_cursor == "all" and "complete" or next_cursor
  redis.call("HSET", prefix .. ":move", "listed", listed)
elseif listed == "all" and shard.move.phase == "listing" then
  -- Earlier releases end the scan with the value that seals the list.
  redis.call("HSET", prefix .. ":move", "listed", "complete")
end
if is_listed(listed) then return { "", last_token, rows } end
local info = redis.pcall("INFO", "server")
local server = type(info) == "string" and string.match(info, "run_id:(%x+)") or "unknown"
if string.match(listed or "", "^%S*") ~= server then listed = server .. " 0" .. SOURCES end
local cursor, source, pending_sources = string.match(listed, "^%S+ (%S+) (%S+)(.*)$")

local function mark_dedup_key(key, name)
  local stored, group = try_read("GET", key), string.match(name, "\255(.*)$")
  if not stored then return end
  if not group then -- Stored before the queue was sharded.
    if shard.number == 0 then
      rows[#rows + 1] = { "key", name, format_int(redis.call("PTTL", key)), "string", stored }
    end
    return
  end
  if group == "" then group = string.sub(stored, 1, ID_LENGTH) end
  if hash_group(group) % shard.move.previous_shards == shard.number then
    return mark_for_migration(shard, group, "copy " .. name)
  end
  if shard.move.phase == "listing" then redis.call("DEL", key) end -- Left over from an earlier resharding.
end

local function mark_key(key)
  local name = string.sub(key, #prefix + 2)
  local family, suffix = string.match(name, "^(%a+):(.+)$")
  if family == "dedup" then return mark_dedup_key(key, name) end
  if family == "relayed" or family == "kept" then pending_sources = pending_sources .. " " .. name end
  local group = family == "tat" and suffix or family == "result" and try_read("LINDEX", key, "0")
    or family == "removed" and string.sub(suffix, 2) or family == "resumed" and string.match(suffix, "^P(.+)")
    or family == "receipt" and string.match(try_read("GET", key) or "", " (.*)$")
    or (family == "schedule" or family == "task") and (try_read("HMGET", key, "group") or {})[1]
  if group then mark_for_migration(shard, group, "key " .. name) end
end

local function mark_field(name, value)
  if string.find(source, "^kept") then
    local _, group = parse_kept(name, value)
    mark_for_migration(shard, group, "kept " .. name, "+inf")
  elseif source == "scheduled:data" then
    local group = parse_scheduled_group(value)
    mark_for_migration(shard, group, "scheduled " .. name, redis.call("ZSCORE", prefix .. ":scheduled", name) or "0")
  elseif name ~= "" then
    mark_for_migration(shard, name)
  elseif shard.number == 0 and source == "rates" then
    rows[#rows + 1] = { "field", "", "rates", value }
  elseif shard.number == 0 then
    for _, field in ipairs({ "stopped", "topics" }) do
      local record = redis.call("HGET", prefix .. ":meta", field)
      if record then rows[#rows + 1] = { field, "", record } end
    end
  end
end

local page
if source == "dead" then
  page = { mark_dead_letters(shard) and "0" or "1" }
elseif source == "keys" then
  page = redis.call("SCAN", cursor, "MATCH", prefix .. ":*", "COUNT", PAGE_SIZE)
  for _, key in ipairs(page[2]) do mark_key(key) end
elseif string.find(source, "^relayed") then
  page = read("ZSCAN", prefix .. ":" .. source, cursor, "COUNT", PAGE_SIZE)
  for offset = 1, #page[2], 2 do
    local id, score = page[2][offset], tonumber(page[2][offset + 1])
    if not is_kept(shard, id) then rows[#rows + 1] = { "relayed", source, id, score > 0 and "deleted" or "" } end
  end
else
  page = read("HSCAN", prefix .. ":" .. source, cursor, "COUNT", source == "scheduled:data" and "50" or PAGE_SIZE)
  for offset = 1, #page[2], 2 do mark_field(page[2][offset], page[2][offset + 1]) end
end
if page[1] ~= "0" then pending_sources = " " .. source .. pending_sources end
next_cursor = pending_sources == "" and "all" or server .. " " .. page[1] .. pending_sources
redis.call("HSET", prefix .. ":move", "following", next_cursor)
return { next_cursor, last_token, rows }
