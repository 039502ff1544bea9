-- running: read the calls that workers last reported.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of shard 0
-- ARGV[1] max_bytes  integer  reports are omitted once the reply has reached this size
-- ARGV[2] count      integer  number of workers, 1..200
-- then per worker: id
-- Reply {{number of calls, report or ""}, …}. For a worker without a report, the number is "", and is followed
--   by the `running` field of its status.
-- Invariants: read-only.
--@include open_shard
--@include try_read
local bytes_left = tonumber(ARGV[1])
local count = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], {})
local rows = {}
for index = 1, count do
  local worker = ARGV[2 + index]
  local status_key = shard.prefix .. ":worker:" .. worker
  -- `worker:<id>:calls` has the report, which core/inspection/running_calls.py decodes.
  local call_count = try_read("HGET", status_key .. ":calls", "count")
  local report
  if not call_count then
    report = try_read("HGET", status_key, "running")
  elseif bytes_left > 0 then
    report = try_read("HGET", status_key .. ":calls", "report")
    bytes_left = bytes_left - #(report or "")
  end
  rows[index] = { call_count or "", report or "" }
end
return rows
