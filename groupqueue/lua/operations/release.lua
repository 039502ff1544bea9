-- release: end a group's lease for an operator; the worker that had it can no longer settle it.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] token   integer or ""  the lease to end; "" for the one there is, or all of a wide group
-- ARGV[3] operation  string  tells a repetition from a new call
-- Reply {"ok", token} | {"not leased"} | {"repeated"}
-- Keeps: the delivery does not count; lock and score change together; a repeated call does not end
-- a lease that a worker was given in between.
--@include open_shard
--@include read
--@include score
--@include tier_of
--@include hand_back
--@include started_of
--@include hint
--@include is_repeated
--@include note_call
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
  table.insert(rows, { leased, tier_of(shard, leased), score(shard.now - 0.001), depth })
end
find_lease(group)
for _, started in ipairs(started_of(shard, group, "1")) do find_lease(started) end
if #rows == 0 then return { "not leased" } end
hand_back(shard, rows)
note_call(shard, ARGV[3], "1")
hint(shard)
return { "ok", ended }
