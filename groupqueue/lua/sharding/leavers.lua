-- leavers: note, page by page, which groups are to leave for another shard, and what belongs to them.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string  what the last reply said, once its rows are delivered; "" at first
-- Reply {cursor, or "" at the end, last fencing token, {{kind, name, value, …}, …}}; the rows are for `unpack` in
--   every other shard, as their groups are not known
-- Invariants: groups go on as ever. What is written meanwhile is noted by the script that writes it, see mark_for_migration.
-- How far it is stands beside what it has noted, so a failover takes both back. On another server it begins anew, as
-- cursors of SCAN mean something else there.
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
-- In this order, as messages go from one to a later one.
local SOURCES, PAGE = " scheduled:data prio paused rates dead keys", "1000"
local shard = open_shard(KEYS[1], { "fence", "meta", "leaving", "move", "dead", "scheduled" })
local prefix, rows = shard.prefix, {}
local last_token = is_token(shard, shard.size.fence or "") and shard.size.fence or "0"
local listed, following = unpack(redis.call("HMGET", prefix .. ":move", "listed", "following"))
if ARGV[1] == following and not is_listed(listed) then
  listed = following == "all" and "complete" or following
  redis.call("HSET", prefix .. ":move", "listed", listed)
elseif listed == "all" and shard.move.phase == "listing" then
  -- Earlier releases end the scan with the value that seals the list.
  redis.call("HSET", prefix .. ":move", "listed", "complete")
end
if is_listed(listed) then return { "", last_token, rows } end
local info = redis.pcall("INFO", "server")
local server = type(info) == "string" and string.match(info, "run_id:(%x+)") or "unknown"
if string.match(listed or "", "^%S*") ~= server then listed = server .. " 0" .. SOURCES end
local cursor, source, further = string.match(listed, "^%S+ (%S+) (%S+)(.*)$")

local function note_dedup_key(key, name)
  local noted, group = try_read("GET", key), string.match(name, "\255(.*)$")
  if not noted then return end
  if not group then -- from when the queue had one shard
    if shard.number == 0 then rows[#rows + 1] = { "key", name, format_int(redis.call("PTTL", key)), "string", noted } end
    return
  end
  if group == "" then group = string.sub(noted, 1, 32) end
  if hash_group(group) % shard.move.former == shard.number then return mark_for_migration(shard, group, "copy " .. name) end
  if shard.move.phase == "listing" then redis.call("DEL", key) end -- an earlier move has left it behind
end

local function note_key(key)
  local name = string.sub(key, #prefix + 2)
  local per, which = string.match(name, "^(%a+):(.+)$")
  if per == "dedup" then return note_dedup_key(key, name) end
  if per == "relayed" then further = further .. " " .. name end
  local group = per == "tat" and which or per == "result" and try_read("LINDEX", key, "0")
    or per == "schedule" and (try_read("HMGET", key, "group") or {})[1]
  if group then mark_for_migration(shard, group, "key " .. name) end
end

local function note_field(name, value)
  if source == "scheduled:data" then
    local group = parse_scheduled_group(value)
    mark_for_migration(shard, group, "scheduled " .. name, redis.call("ZSCORE", prefix .. ":scheduled", name) or "0")
  elseif name ~= "" then
    mark_for_migration(shard, name)
  elseif shard.number == 0 and source == "rates" then
    rows[#rows + 1] = { "field", "", "rates", value }
  elseif shard.number == 0 and redis.call("HEXISTS", prefix .. ":meta", "stopped") == 1 then
    rows[#rows + 1] = { "stopped", "", redis.call("HGET", prefix .. ":meta", "stopped") }
  end
end

local page
if source == "dead" then
  page = { mark_dead_letters(shard) and "0" or "1" }
elseif source == "keys" then
  page = redis.call("SCAN", cursor, "MATCH", prefix .. ":*", "COUNT", PAGE)
  for _, key in ipairs(page[2]) do note_key(key) end
elseif string.find(source, "^relayed") then
  page = read("ZSCAN", prefix .. ":" .. source, cursor, "COUNT", PAGE)
  for at = 1, #page[2], 2 do
    rows[#rows + 1] = { "relayed", source, page[2][at], tonumber(page[2][at + 1]) > 0 and "deleted" or "" }
  end
else
  page = read("HSCAN", prefix .. ":" .. source, cursor, "COUNT", source == "scheduled:data" and "50" or PAGE)
  for at = 1, #page[2], 2 do note_field(page[2][at], page[2][at + 1]) end
end
if page[1] ~= "0" then further = " " .. source .. further end
following = further == "" and "all" or server .. " " .. page[1] .. further
redis.call("HSET", prefix .. ":move", "following", following)
return { following, last_token, rows }
