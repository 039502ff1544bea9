-- finish_kept: journal the messages that a sweep didn't find as finished.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] marker    string   id of the sequence of calls; see advance_marker in durable/_kept.lua
-- ARGV[2] step      integer  number of this call in the sequence
-- ARGV[3] database  string   database name
-- ARGV[4] version   string   the scan version from before the sweep
-- ARGV[5] ids       string   up to 500 space-separated ids
-- ARGV[6] swept     string   "<n>" sets the swept count, "+<n>" adds to it, and "" leaves it unchanged
-- Reply {"ok"} | {"lost"} | {"changed"} if the scan may have missed a message
-- Invariants: a repeated call changes nothing.
-- Some removals, such as a purge, aren't journalled, so the relay "sweeps": it scans the shard to find rows whose
-- messages are gone. The swept count is how many of these unrecorded removals the sweeps have covered.
--@include open_shard
--@include read
--@include format_int
--@include advance_marker
--@include get_scan_version
--@include append_changes
local marker = ARGV[1]
local step = tonumber(ARGV[2])
local database = ARGV[3]
local version = ARGV[4]
local id_list = ARGV[5]
local swept = ARGV[6]
local shard = open_shard(KEYS[1], { "meta" })

-- Read the marker before advance_marker overwrites it with this step.
local is_repeated = read("GET", shard.prefix .. ":marker:" .. marker) == format_int(step)
-- A redrive or resharding changes the version, because it can move a message past the scan.
local is_current = get_scan_version(shard) == version
-- Record this step. If the previous step is missing, the shard has lost writes during the sequence of calls.
if not advance_marker(shard, marker, step) then return { "lost" } end
if not is_current then return { "changed" } end
if is_repeated then return { "ok" } end

local ids = {}
for id in string.gmatch(id_list, "%S+") do ids[#ids + 1] = id end
if #ids > 0 then append_changes(shard, database, CHANGE_FINISHED, ids) end

-- `changes` asks for a sweep while this field differs from count_unrecorded.
local meta = shard.prefix .. ":meta"
local field = "swept " .. database
local is_increment = string.sub(swept, 1, 1) == "+"
if is_increment then
  -- A missing field asks for a sweep of the whole shard, so sweeping some groups must not set it.
  local previous = tonumber(redis.call("HGET", meta, field) or "")
  if previous then redis.call("HSET", meta, field, format_int(previous + tonumber(swept))) end
elseif swept ~= "" then
  redis.call("HSET", meta, field, format_int(tonumber(swept)))
end
return { "ok" }
