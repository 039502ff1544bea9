-- letters: read dead letters, newest or oldest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] from    string           first entry id, or - or +
-- ARGV[2] to      string           last entry id, or + or -
-- ARGV[3] limit   integer          1..500
-- ARGV[4] order   oldest | newest  sort order
-- Reply {total dead letters, {{entry id, {field, value, …}}, …}}
--   "moved" is appended if the queue has ever been resharded. Migrated dead letters are older than their
--   entry ids; their `died` field has the original time.
-- Invariants: read-only.
--@include open_shard
local from = ARGV[1]
local to = ARGV[2]
local limit = ARGV[3]
local order = ARGV[4]
local shard = open_shard(KEYS[1], { "dead" })
local dead = shard.prefix .. ":dead"

local function was_resharded()
  if not KEYS[3] then return false end -- The caller doesn't route by shard; see check_route.
  local layout = redis.call("GET", shard.prefix .. ":layout")
  if not layout then return false end
  -- The layout starts with "<version> <shards>", as in "1 4". Resharding increases the version.
  local is_first_version = string.find(layout, "^1 %d+$")
  return not is_first_version
end

local entries
if order == "newest" then
  entries = redis.call("XREVRANGE", dead, from, to, "COUNT", limit)
else
  entries = redis.call("XRANGE", dead, from, to, "COUNT", limit)
end
if was_resharded() then return { shard.size.dead, entries, "moved" } end
return { shard.size.dead, entries }
