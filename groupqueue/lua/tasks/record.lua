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
-- ARGV[8] missing string   an attempt to add first if it has no entry: "start" for this lease's, "crash" for a
--                          first attempt that crashed, or ""
-- ARGV[9] read    0 | 1    whether the reply includes the record
-- Reply {"ok" | "stale", group, body, entry, …}
--   entry  "<token> <status> <ms> <detail>"
-- Invariants: a lease cannot write after a later lease has. Retries are idempotent. The last 100 entries are
-- kept.
--@include open_shard
--@lazy mark_for_migration
--@include format_int
--@include get_lease_name
--@include read_task_record
--@include format_start_entry
local MAX_RECORD_LENGTH = 102

local id, group, body = ARGV[1], ARGV[2], ARGV[3]
local ttl_ms, token, status = ARGV[4], ARGV[5], ARGV[6]
local detail, missing, should_read = ARGV[7], ARGV[8], ARGV[9] == "1"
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
  local now_ms, first_new = format_int(shard.now_ms), #record + 1
  if missing == "start" and latest_token ~= token then
    table.insert(record, format_start_entry(shard, get_lease_name(shard, group, id), token))
  elseif missing == "crash" and not record[3] then
    table.insert(record, "0 RUNNING " .. now_ms .. " unknown")
  end
  if detail == "" then
    detail = redis.call("HGET", shard.prefix .. ":holders", get_lease_name(shard, group, id)) or ""
  end
  table.insert(record, table.concat({ token, status, now_ms, detail }, " "))
  redis.call("RPUSH", result_key, unpack(record, first_new))
  while #record > MAX_RECORD_LENGTH do redis.call("LREM", result_key, "1", table.remove(record, 3)) end
  -- An operator may have edited the arguments.
  if record[2] ~= body then
    record[2] = body
    redis.call("LPOP", result_key, "2")
    redis.call("LPUSH", result_key, body, record[1])
  end
  redis.call("PEXPIRE", result_key, ttl_ms)
end
return { is_stale and "stale" or "ok", unpack(should_read and record or {}) }
