-- record: record a status change in a task's result.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string   the task's message id
-- ARGV[2] group   string
-- ARGV[3] body    bytes    the published message body
-- ARGV[4] ttl_ms  integer  result retention, measured from now
-- ARGV[5] token   integer  fencing token; 0 when publishing
-- ARGV[6] status  string   "RUNNING", "READY", "FAILED" or "SUCCESSFUL"; "" when publishing
-- ARGV[7] detail  bytes    encoded error or return value; "" stores the worker id
-- Reply {"ok" | "stale", group, body, entry, …}
--   entry  "<token> <status> <ms> <detail>"
-- Invariants: a lease cannot write after a later lease has. Retries are idempotent. The last 100 entries are
-- kept.
--@include open_shard
--@lazy mark_for_migration
--@include format_int
--@include get_lease_name
--@include read_task_record
local MAX_RECORD_LENGTH = 102

local id, group, body = ARGV[1], ARGV[2], ARGV[3]
local ttl_ms, token, status = ARGV[4], ARGV[5], ARGV[6]
local detail = ARGV[7]
local shard = open_shard(KEYS[1], { "paused", "holders" })
local result_key, record = shard.prefix .. ":result:" .. id, read_task_record(shard, id)
if shard.move then mark_for_migration(shard, group, "key result:" .. id) end
if #record == 0 then
  record = { group, body }
  redis.call("RPUSH", result_key, unpack(record))
  redis.call("PEXPIRE", result_key, ttl_ms)
end

local latest_token, latest_status = string.match(record[3] and record[#record] or "0  ", "^(%d+) (%a*) ")
local is_stale = tonumber(latest_token) > tonumber(token)
if not (is_stale or (latest_token == token and latest_status == status)) then
  if detail == "" then
    detail = redis.call("HGET", shard.prefix .. ":holders", get_lease_name(shard, group, id)) or ""
  end
  record[#record + 1] = table.concat({ token, status, format_int(shard.now_ms), detail }, " ")
  if #record > MAX_RECORD_LENGTH then redis.call("LREM", result_key, "1", table.remove(record, 3)) end
  redis.call("RPUSH", result_key, record[#record])
  redis.call("PEXPIRE", result_key, ttl_ms)
end
return { is_stale and "stale" or "ok", unpack(record) }
