-- progress: record the tasks of a batch lease that have finished or started, without settling the lease.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] token   integer  fencing token
-- ARGV[3] id      string   the id of the lease's first message
-- ARGV[4] ttl_ms  integer  result retention of the first task; see record_task_results for this and the rest
-- ARGV[5] index   integer  the first task's index in the lease, from 0
-- ARGV[6] tasks   bytes    the first task's id, then "<index> <ttl_ms> <length of detail> <id><detail>" per other task
-- ARGV[7] detail  bytes    the first task's encoded return value, or "" if it has only started
-- Reply {"ok" | "stale"}
-- Invariants: requires the token and the head's id, so nothing is written after the settlement. Retries are
-- idempotent.
--@include open_shard
--@include read
--@include record_task_results
local group = ARGV[1]
local token = ARGV[2]
local id = ARGV[3]
local task = { ttl_ms = ARGV[4], index = ARGV[5], packed = ARGV[6], detail = ARGV[7] }
local shard = open_shard(KEYS[1], { "paused", "holders" })
local list = shard.prefix .. ":q:" .. group
if read("GET", shard.prefix .. ":lock:" .. group) ~= token then return { "stale" } end
task.head = read("LINDEX", list, "0")
if not task.head or string.sub(task.head, 1, ID_LENGTH) ~= id then return { "stale" } end
-- record_task_results takes settlements, so describe the lease as one. It only writes the tasks' records.
record_task_results(shard, { { group = group, token = token, id = id, list = list, task = task } })
return { "ok" }
