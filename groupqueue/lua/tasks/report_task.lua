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
local id = ARGV[1]
local group = ARGV[2]
local ttl_ms = ARGV[3]
local token = ARGV[4]
local number = ARGV[5]
local progress = ARGV[6]
local shard = init_shard(KEYS[1])
local key = shard.prefix .. ":task:" .. id
local stored_token, stored_number, cancel_state, is_merged, dedup_ms =
  unpack(read("HMGET", key, "token", "number", "cancel", "merged", "dedup"))

local function is_latest_report()
  local latest_token = tonumber(stored_token) or 0
  if tonumber(token) ~= latest_token then return tonumber(token) > latest_token end
  return tonumber(number) > (tonumber(stored_number) or 0)
end

if number ~= "0" and is_latest_report() then
  if shard.move then mark_for_migration(shard, group, "key task:" .. id) end
  redis.call("HSET", key, "group", group, "token", token, "number", number, "progress", progress)
  -- If the task has superseded others, its key must last until it finishes. expire_links then sets the expiry.
  -- A cancelled task's key must also outlast its dedup key; see mark_cancelled.
  if not is_merged then
    redis.call("PEXPIRE", key, format_int(math.max(tonumber(ttl_ms), tonumber(dedup_ms) or 0, MIN_TASK_TTL_MS)))
  end
end
return { cancel_state and 1 or 0 }
