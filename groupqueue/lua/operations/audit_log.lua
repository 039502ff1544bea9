-- audit_log: read the audit log of operator actions, newest first.
-- FLAGS no-writes
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] target      string   filter by group or message; "" for all
-- ARGV[2] from        string   first entry id, or +
-- ARGV[3] limit       integer  1..500
-- ARGV[4] digest      string   also match entries whose `groups` field has this digest
-- ARGV[5] is_message  0 | 1    whether the target is a message's id
-- ARGV[6] since_ms    integer  ignore older entries
-- Reply {next cursor or "", {{entry id, {field, value, …}}, …}}
-- Invariants: read-only. A call scans at most 200 entries, and stops after about 250 KB.
--@include open_shard
local MAX_SEARCHED = 200
local MAX_BYTES = 250000
local CHUNK_SIZE = 20 -- An entry's `groups` can have 12 KB.

local target = ARGV[1]
local from = ARGV[2]
local limit = tonumber(ARGV[3])
local digest = ARGV[4]
local is_message = ARGV[5] == "1"
local since_ms = ARGV[6]
local shard = open_shard(KEYS[1], { "log" })

-- Return whether a field names the target. `groups` has a digest of each affected group's name and message's id, or is
-- "*" if there were too many groups. Any group may be among those, but a given message is unlikely to be.
local function has_target(name, value)
  if name == "target" then return value == target end
  if name == "detail" then return is_message and string.find(value, target, 1, true) end
  if name ~= "groups" then return false end
  if value == "*" then return not is_message end
  return string.find(value, digest, 1, true)
end

local matches = {}
local searched = 0
local bytes = 0
while searched < MAX_SEARCHED and bytes < MAX_BYTES do
  local entries = redis.call("XREVRANGE", shard.prefix .. ":log", from, since_ms, "COUNT", CHUNK_SIZE)
  for _, entry in ipairs(entries) do
    local entry_id, fields = unpack(entry)
    from = "(" .. entry_id -- The parenthesis excludes this entry.
    local is_match = target == ""
    for index = 1, #fields, 2 do
      local name = fields[index]
      local value = fields[index + 1]
      is_match = is_match or has_target(name, value)
      bytes = bytes + #value
    end
    if is_match then table.insert(matches, entry) end
    if #matches == limit then return { from, matches } end
  end
  if #entries < CHUNK_SIZE then return { "", matches } end -- The log has no older entries.
  searched = searched + #entries
end
return { from, matches }
