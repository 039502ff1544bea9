-- record: write down what happens to a task, whose result can be asked for.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string   of the task's message
-- ARGV[2] group   string
-- ARGV[3] body    bytes    the message as it was published
-- ARGV[4] ttl_ms  integer  how long the result is kept from now on
-- ARGV[5] token   integer  of the lease; 0 when the task was published
-- ARGV[6] status    "RUNNING" | "READY" | "FAILED" | "SUCCESSFUL"; "" when it was published
-- ARGV[7] detail  bytes    the error or the value, as the codec writes it; "" for the name of the worker
-- Reply {"ok" | "stale", group, body, entry, …}   an entry is "<token> <word> <ms> <detail>"
-- Invariants: a lease writes nothing once a later one has written. A repetition changes nothing. The last hundred
-- entries are kept.
--@include open_shard
--@lazy mark_for_migration
--@include format_int
--@include get_lease_name
--@include read_task_record
local MAX_KEPT = 102

local shard = open_shard(KEYS[1], { "paused", "holders" })
local id, token, word, detail = ARGV[1], ARGV[5], ARGV[6], ARGV[7]
local result, record = shard.prefix .. ":result:" .. id, read_task_record(shard, id)
if shard.move then mark_for_migration(shard, ARGV[2], "key result:" .. id) end
if #record == 0 then
  record = { ARGV[2], ARGV[3] }
  redis.call("RPUSH", result, unpack(record))
  redis.call("PEXPIRE", result, ARGV[4])
end

local latest_token, latest_word = string.match(record[3] and record[#record] or "0  ", "^(%d+) (%a*) ")
local is_stale = tonumber(latest_token) > tonumber(token)
if not (is_stale or (latest_token == token and latest_word == word)) then
  if detail == "" then
    detail = redis.call("HGET", shard.prefix .. ":holders", get_lease_name(shard, ARGV[2], id)) or ""
  end
  record[#record + 1] = table.concat({ token, word, format_int(shard.now_ms), detail }, " ")
  if #record > MAX_KEPT then redis.call("LREM", result, "1", table.remove(record, 3)) end
  redis.call("RPUSH", result, record[#record])
  redis.call("PEXPIRE", result, ARGV[4])
end
return { is_stale and "stale" or "ok", unpack(record) }
