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
local from, to = ARGV[1], ARGV[2]
local limit, order = ARGV[3], ARGV[4]
local shard = open_shard(KEYS[1], { "dead" })
local dead = shard.prefix .. ":dead"
local entries = order == "newest"
  and redis.call("XREVRANGE", dead, from, to, "COUNT", limit)
  or redis.call("XRANGE", dead, from, to, "COUNT", limit)
local was_resharded = KEYS[3] and not string.match(redis.call("GET", shard.prefix .. ":layout") or "1 1", "^1 %d+$")
return { shard.size.dead, entries, was_resharded and "moved" or nil }
