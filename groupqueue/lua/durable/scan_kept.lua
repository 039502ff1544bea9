-- scan_kept: read the ids that a shard has for a database, with their groups.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] marker    string   id of the sequence of calls; see advance_marker in durable/_kept.lua
-- ARGV[2] step      integer  number of this call in the sequence
-- ARGV[3] database  string   database name
-- ARGV[4] cursor    string   "0" at first, or "" to look up `ids` instead
-- ARGV[5] ids       string   up to 500 space-separated ids
-- Reply {"ok", next cursor or "0" at the end, {group, id, …}, scan version, unrecorded removals} | {"lost"}
--   scan version         changes with a redrive or resharding, either of which can move a message past a scan
--   unrecorded removals  how many messages were removed without a journal entry, as by a purge; see durable/_kept.lua
-- Invariants: only the marker is written.
--@include init_shard
--@include read
--@include parse_kept
--@include get_scan_version
--@include count_unrecorded
--@include advance_marker
local marker = ARGV[1]
local step = tonumber(ARGV[2])
local database = ARGV[3]
local cursor = ARGV[4]
local ids = ARGV[5]
local shard = init_shard(KEYS[1])
local kept = shard.prefix .. ":kept:" .. database
local messages = {}

local function add(id, value)
  if not value then return end
  local _, group = parse_kept(id, value)
  messages[#messages + 1] = group
  messages[#messages + 1] = id
end

local next_cursor = "0"
if cursor ~= "" then
  local fields
  next_cursor, fields = unpack(read("HSCAN", kept, cursor, "COUNT", "500"))
  for index = 1, #fields, 2 do add(fields[index], fields[index + 1]) end
end
for id in string.gmatch(ids, "%S+") do add(id, read("HMGET", kept, id)[1]) end
local version = get_scan_version(shard)
-- Record this step. If the previous step is missing, the shard has lost writes during the sequence of calls.
if not advance_marker(shard, marker, step) then return { "lost" } end
return { "ok", next_cursor, messages, version, count_unrecorded(shard) }
