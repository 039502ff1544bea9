-- record_task: record a status change in a task's result.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string   the task's message id
-- ARGV[2] group   string
-- ARGV[3] body    bytes    the published message body
-- ARGV[4] ttl_ms  integer  result retention, measured from now
-- ARGV[5] token   integer  fencing token
-- ARGV[6] status  string   "RUNNING", "READY", "FAILED" or "SUCCESSFUL"
-- ARGV[7] detail  bytes    encoded error or return value; "" stores the worker id
-- ARGV[8] missing string   an attempt to add first if it has no entry: "start" for this lease's, "crash" for a
--                          first attempt that crashed, or ""
-- ARGV[9] read    0 | 1    whether the reply includes the record
-- Reply {"ok" | "stale", group, body, entry, …}
--   entry  "<token> <status> <ms> <detail>"
-- Invariants: a lease cannot write after a later lease has. Retries are idempotent. The last 100 entries are
-- kept. An unfinished task gets no record if Redis has lost its message, because that would read as FAILED.
--@include open_shard
--@lazy mark_for_migration
--@include get_lease_name
--@include try_read
--@include read_task_record
--@include write_task_record
--@lazy is_task_head
--@lazy keep_task_record
local change = { id = ARGV[1], group = ARGV[2], body = ARGV[3], ttl_ms = ARGV[4], token = ARGV[5],
  status = ARGV[6], detail = ARGV[7], missing = ARGV[8] }
local should_read = ARGV[9] == "1"
local shard = open_shard(KEYS[1], { "paused", "holders" })
local record = read_task_record(shard, change.id)
if shard.move then mark_for_migration(shard, change.group, "key result:" .. change.id) end
local needs_holder = change.missing == "start" or change.detail == "" -- These entries name the worker.
if needs_holder then
  change.holder = redis.call("HGET", shard.prefix .. ":holders", get_lease_name(shard, change.group, change.id))
end

-- An unfinished task counts as lost if it has no record, and is neither leased to the caller nor the head.
local function is_message_lost()
  local is_unfinished = change.status == "RUNNING" or change.status == "READY"
  if not is_unfinished or #record > 0 then return false end
  local name = get_lease_name(shard, change.group, change.id)
  if try_read("GET", shard.prefix .. ":lock:" .. name) == change.token then return false end
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. name, "0") or ""
  return string.sub(head, 1, ID_LENGTH) ~= change.id
end

-- A task that was asked to stop counts as cancelled from the moment that its lease ends, so it can't succeed later.
if change.status == "SUCCESSFUL" and try_read("HGET", shard.prefix .. ":task:" .. change.id, "cancel") then
  local lock = shard.prefix .. ":lock:" .. get_lease_name(shard, change.group, change.id)
  if try_read("GET", lock) ~= change.token then return { "stale" } end
end

local is_lost = is_message_lost() -- Check this before write_task_record fills in `record`.
-- write_task_record updates both the key and the table `record`. A lost message must have no key, but the reply still
-- needs the updated table, so write in either case and then delete the key.
local is_stale = write_task_record(shard, record, change)
if is_lost then redis.call("DEL", shard.prefix .. ":result:" .. change.id) end

-- A task that has halted its group may run again, so its record must outlast `ttl_ms`, which was just applied. If the
-- caller still has the lease, the halt is yet to come, and halt_group will extend the TTL. If the lease has ended and
-- the task is still the head, the halt came first (as it does for a crash), so extend the TTL here.
if change.status == "FAILED" and is_task_head(shard, change.group, change.id) then
  local lock = shard.prefix .. ":lock:" .. get_lease_name(shard, change.group, change.id)
  local has_lease_ended = try_read("GET", lock) ~= change.token
  if has_lease_ended then keep_task_record(shard, change.id) end
end

local status = is_stale and "stale" or "ok"
if should_read then return { status, unpack(record) } end
return { status }
