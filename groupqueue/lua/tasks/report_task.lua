-- report_task: store the progress of a running task, and read whether it was asked to stop.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] id        string   the task's message id
-- ARGV[2] group     string
-- ARGV[3] ttl_ms    integer  result retention
-- ARGV[4] token     integer  fencing token
-- ARGV[5] number    integer  the report's number within its attempt; 0 stores nothing
-- ARGV[6] progress  bytes    the encoded report
-- Reply {1 if the task was cancelled, otherwise 0}
-- Invariants: a report never replaces a later one, or one of a later lease. Retries are idempotent.
--@include init_shard
--@include read
--@include format_int
--@lazy mark_for_migration
local id, group, ttl_ms = ARGV[1], ARGV[2], ARGV[3]
local token, number, progress = ARGV[4], ARGV[5], ARGV[6]
local shard = init_shard(KEYS[1])
local key = shard.prefix .. ":task:" .. id
local stored = read("HMGET", key, "token", "number", "cancel", "merged")
local is_merged = stored[4] -- If so, expire_links sets the expiry.
local lead = tonumber(token) - (tonumber(stored[1]) or 0)
if number ~= "0" and (lead > 0 or (lead == 0 and tonumber(number) > (tonumber(stored[2]) or 0))) then
  if shard.move then mark_for_migration(shard, group, "key task:" .. id) end
  redis.call("HSET", key, "group", group, "token", token, "number", number, "progress", progress)
  if not is_merged then redis.call("PEXPIRE", key, format_int(math.max(tonumber(ttl_ms), MIN_TASK_TTL_MS))) end
end
return { stored[3] and 1 or 0 }
