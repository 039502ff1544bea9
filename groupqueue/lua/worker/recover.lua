-- recover: hand back leases that a worker does not know of, because the reply to its turn was lost; or
-- end those of a worker that has died.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] worker       string   whose leases
-- ARGV[2] after_token  integer  the last token the worker knows; later ones are handed back
-- ARGV[3] last_fetch    integer  turns up to this number claim nothing if they still arrive; 0 for none
-- ARGV[4] cursor       string   "0" at first, then what the last reply said, until "0"
-- ARGV[5] is_dead      0 | 1    whether the worker has died: then each delivery counts, as when a lease
--                               runs out, and messages that were leased together go alone
-- Reply {cursor, leases ended}
-- Invariants: no delivery of a worker that lives counts. A call looks at about 400 leases; a small hash is read
-- as a whole.
--@include open_shard
--@include format_score
--@include get_tier
--@include release_leases
--@include end_leases
--@include wake_worker
--@include try_read
local GIVEN_UP_KEPT_MS = "600000" -- far longer than a command is under way

local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, rows = shard.prefix, {}
local page = redis.call("HSCAN", prefix .. ":holders", ARGV[4], "COUNT", "400")
for index = 1, #page[2], 2 do
  local group, worker = page[2][index], page[2][index + 1]
  local token = worker == ARGV[1] and try_read("GET", prefix .. ":lock:" .. group)
  if token and (tonumber(token) or 0) > tonumber(ARGV[2]) then
    local depth = try_read("LLEN", prefix .. ":q:" .. group)
    if depth then table.insert(rows, { group, get_tier(shard, group), format_score(shard.now - 0.001), depth }) end
  end
end
if ARGV[3] ~= "0" then
  redis.call("SET", prefix .. ":turn:" .. ARGV[1], ARGV[3], "PX", GIVEN_UP_KEPT_MS)
end
if ARGV[5] == "1" then
  end_leases(shard, rows)
else
  release_leases(shard, rows)
end
if #rows > 0 then wake_worker(shard) end
return { page[1], #rows }
