-- audit_log: read the audit log of operator actions, newest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] target  string   filter by group or message; "" for all
-- ARGV[2] from    string   first entry id, or +
-- ARGV[3] limit   integer  1..500
-- ARGV[4] digest  string   also match entries whose `groups` field has this digest, or is "*"
-- Reply {next cursor or "", {{entry id, {field, value, …}}, …}}
-- Invariants: read-only. A call scans at most 1,000 entries.
--@include open_shard
--@include each_pair
local MAX_SEARCHED = 1000

local target = ARGV[1]
local from = ARGV[2]
local limit = tonumber(ARGV[3])
local digest = ARGV[4]
local shard = open_shard(KEYS[1], { "log" })

-- Return whether an entry names the target, or is a bulk action whose `groups` may include it.
-- `groups` has a digest of each affected group's name, or is "*" if there were too many groups.
local function has_target(fields)
  for name, value in each_pair(fields) do
    if name == "target" and value == target then return true end
    if name == "groups" and (value == "*" or string.find(value, digest, 1, true)) then return true end
  end
  return false
end

local is_filtered = target ~= ""
local page_size = is_filtered and MAX_SEARCHED or limit
local entries = redis.call("XREVRANGE", shard.prefix .. ":log", from, "-", "COUNT", page_size)
local matches = {}
local next_cursor = ""
for _, entry in ipairs(entries) do
  local entry_id, fields = unpack(entry)
  next_cursor = "(" .. entry_id -- The parenthesis excludes this entry.
  if not is_filtered or has_target(fields) then table.insert(matches, entry) end
  if #matches == limit then return { next_cursor, matches } end
end
if #entries < page_size then next_cursor = "" end -- The log has no older entries.
return { next_cursor, matches }
