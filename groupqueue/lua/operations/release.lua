-- release: forcibly end a group's lease. Its worker can no longer settle it.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] token      integer or ""  the lease to end; "" for all of the group's leases
-- ARGV[3] max_token  integer or ""  keep leases with a greater token
-- ARGV[4] operation  string         unique id, used to detect retries
-- Reply {"ok", token} | {"not leased"} | {"repeated"}
-- Invariants: the delivery is not counted. Lock and score change together. A retry does not end a newer
-- lease.
--@include open_shard
--@include read
--@include format_score
--@include get_tier
--@include release_leases
--@include get_subgroups
--@include wake_worker
--@include is_repeated
--@include record_call
--@include watch_group
local group, expected_token = ARGV[1], ARGV[2]
local max_token, operation = ARGV[3], ARGV[4]
local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, "1") then return { "repeated" } end
local rows, released_token = {}, ""
local function find_lease(name)
  local token = read("GET", prefix .. ":lock:" .. name)
  if not token or (expected_token ~= "" and expected_token ~= token) then return end
  if (tonumber(token) or 0) > (tonumber(max_token) or math.huge) then return end
  released_token = token
  local depth = read("LLEN", prefix .. ":q:" .. name)
  table.insert(rows, { name, get_tier(shard, name), format_score(shard.now - 0.001), depth })
end
find_lease(group)
for _, subgroup in ipairs(get_subgroups(shard, group, "1")) do find_lease(subgroup) end
if #rows == 0 then return { "not leased" } end
release_leases(shard, rows)
watch_group(shard, group)
record_call(shard, operation, "1")
wake_worker(shard)
return { "ok", released_token }
