-- release: end a group's lease for an operator; the worker that had it can no longer settle it.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] token   integer or ""  the lease to end; "" for the one there is, or all of a wide group
-- ARGV[3] operation  string  tells a repetition from a new call
-- Reply {"ok", token} | {"not leased"} | {"repeated"}
-- Invariants: the delivery does not count; lock and score change together; a repeated call does not end
-- a lease that a worker was given in between.
--@include open_shard
--@include read
--@include format_score
--@include get_tier
--@include release_leases
--@include get_subgroups
--@include wake_worker
--@include is_repeated
--@include record_call
local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, group = shard.prefix, ARGV[1]
if is_repeated(shard, ARGV[3], "1") then return { "repeated" } end
local rows, ended = {}, ""
local function find_lease(leased)
  local token = read("GET", prefix .. ":lock:" .. leased)
  if not token or (ARGV[2] ~= "" and ARGV[2] ~= token) then return end
  ended = token
  local depth = read("LLEN", prefix .. ":q:" .. leased)
  table.insert(rows, { leased, get_tier(shard, leased), format_score(shard.now - 0.001), depth })
end
find_lease(group)
for _, started in ipairs(get_subgroups(shard, group, "1")) do find_lease(started) end
if #rows == 0 then return { "not leased" } end
release_leases(shard, rows)
record_call(shard, ARGV[3], "1")
wake_worker(shard)
return { "ok", ended }
