-- replace_errors: replace errors in a task's record with shorter ones.
-- Scripts cannot decode errors, so the worker that has recorded the latest one chooses the replacements.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string   the task's message id
-- ARGV[2] count   integer  number of entries, 1..100
-- then per entry: entry
-- Reply {entries replaced}
-- Invariants: an entry replaces the one with the same token, status and time; see `record_task`. The record keeps its
-- order and expiry, and isn't created if it is missing. Retries are idempotent.
--@include init_shard
--@include format_int
--@include read_task_record
local id = ARGV[1]
local count = tonumber(ARGV[2])
local shard = init_shard(KEYS[1])
local key = shard.prefix .. ":result:" .. id

-- Return the part that identifies an entry: "<token> <status> <ms> ". The encoded error follows it.
local function get_heading(entry)
  return string.match(entry, "^%d+ %u+ %d+ ")
end

local replacements = {}
for number = 1, count do
  local entry = ARGV[2 + number]
  replacements[get_heading(entry)] = entry
end

local record = read_task_record(shard, id)
local replaced = 0
for index = TASK_RECORD_FIRST_ENTRY, #record do
  local replacement = replacements[get_heading(record[index])]
  if replacement then
    record[index] = replacement
    replaced = replaced + 1
  end
end
if replaced > 0 then
  -- LSET would need another ACL permission. Pushing first keeps the key, and so its expiry.
  local length = redis.call("RPUSH", key, unpack(record))
  redis.call("LPOP", key, format_int(length - #record))
end
return { replaced }
