-- recover: release leases whose fetch reply was lost, or end the leases of a dead worker.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] worker       string   id of the lease holder
-- ARGV[2] after_token  integer  the last token the worker received; later leases are released
-- ARGV[3] last_fetch   integer  delayed fetches up to this number will claim nothing; 0 for none
-- ARGV[4] cursor       string   scan cursor; starts and ends at "0"
-- ARGV[5] is_dead      0 | 1    1 treats the leases as expired: deliveries count, and batched messages are
--                               isolated
-- Reply {cursor, leases ended}
-- Invariants: deliveries to a live worker are not counted. A call scans about 400 leases; small hashes are
-- read in full.
--@include open_shard
--@include format_score
--@include get_tier
--@include release_leases
--@include end_leases
--@include wake_worker
--@include try_read
local ABANDONED_FETCH_TTL_MS = "600000" -- Much longer than a command can be in transit.

local worker, after_token, last_fetch = ARGV[1], tonumber(ARGV[2]), ARGV[3]
local cursor, is_dead = ARGV[4], ARGV[5]
local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, rows = shard.prefix, {}
local page = redis.call("HSCAN", prefix .. ":holders", cursor, "COUNT", "400")
for index = 1, #page[2], 2 do
  local group, holder = page[2][index], page[2][index + 1]
  local token = holder == worker and try_read("GET", prefix .. ":lock:" .. group)
  if token and (tonumber(token) or 0) > after_token then
    local depth = try_read("LLEN", prefix .. ":q:" .. group)
    if depth then
      table.insert(rows, { group, get_tier(shard, group), format_score(shard.now - 0.001), depth })
    end
  end
end
if last_fetch ~= "0" then
  redis.call("SET", prefix .. ":turn:" .. worker, last_fetch, "PX", ABANDONED_FETCH_TTL_MS)
end
if is_dead == "1" then
  end_leases(shard, rows)
else
  release_leases(shard, rows)
end
if #rows > 0 then wake_worker(shard) end
return { page[1], #rows }
