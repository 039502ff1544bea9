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
local MAX_SEARCHED = 1000

local target, from, limit, digest = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local shard = open_shard(KEYS[1], { "log" })
local function has_target(fields)
  for index = 1, #fields, 2 do
    local name, value = fields[index], fields[index + 1]
    if name == "target" and value == target then return true end
    if name == "groups" and (value == "*" or string.find(value, digest, 1, true)) then return true end
  end
  return false
end

local matches, page_size = {}, target == "" and limit or MAX_SEARCHED
local page = redis.call("XREVRANGE", shard.prefix .. ":log", from, "-", "COUNT", page_size)
for _, entry in ipairs(page) do
  if target == "" or has_target(entry[2]) then matches[#matches + 1] = entry end
  if #matches == limit then return { "(" .. entry[1], matches } end
end
return { #page == page_size and "(" .. page[#page][1] or "", matches }
