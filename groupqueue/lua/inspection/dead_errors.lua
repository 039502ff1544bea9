-- dead_errors: read dead letters without their tracebacks, newest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] from    string   newest entry id, or +
-- ARGV[2] to      string   oldest entry id, or -
-- ARGV[3] limit   integer  1..500
-- Reply {total dead letters, {{entry id, {field, value, …}}, …}, 1 if the range has more entries, else 0}
-- Invariants: read-only. A call stops after reading about 4 MB.
--@include open_shard
--@include reset_read_budget
--@include read_dead_letters
--@include flatten
local CHUNK_SIZE = 8 -- Small, because messages can be large.

local from = ARGV[1]
local to = ARGV[2]
local limit = tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "dead" })
local newest_first = true
local rows = {}
reset_read_budget(shard)
while from and #rows < limit and shard.read_budget_bytes > 0 do
  local count = math.min(CHUNK_SIZE, limit - #rows)
  local entries, bytes, following = read_dead_letters(shard, from, to, count, newest_first)
  for _, entry in ipairs(entries) do
    entry.fields.traceback = nil
    table.insert(rows, { entry.id, flatten(entry.fields) })
  end
  shard.read_budget_bytes = shard.read_budget_bytes - bytes
  from = following
end
local has_more = from and #read_dead_letters(shard, from, to, 1, newest_first) > 0
return { shard.size.dead, rows, has_more and 1 or 0 }
