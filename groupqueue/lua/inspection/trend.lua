-- trend: read per-minute publishing and handler metrics.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] minutes  integer  number of rows, 1..120, or up to 1,500 with labels
-- ARGV[2] last     integer  final minute, counted from the epoch; 0 for the current minute
-- ARGV[3] step     integer  minutes per row, 1..15; their counters are summed
-- ARGV[4] halted   0 | 1    whether to count the messages in halted groups
-- ARGV[5] topics   0 | 1    whether to read the metrics of each topic; requires a step of 1
-- then per label: label
-- Reply {now_ms, backlog, {{minute, {counter, value, …}, {topic, metrics, …}}, …}, scheduled, halted}
--   Rows are oldest first. The counters are those of `stats`. See worker/report_metrics.lua for the metrics.
--   `scheduled` counts messages that are not in the backlog yet, and `halted` those in halted groups.
--   With labels, each row is only one string: the metrics of those labels.
-- Invariants: read-only. To bound the cost, a call scans about 10,000 paused or halted groups at most.
--
-- Each minute has two hashes: `stats:<minute>` for the counters, and `work:<minute>` for the metrics by label. A label
-- is a topic, followed by the task's name for a task.
--@include init_shard
--@include format_int
--@include try_read
--@include each_pair
local MAX_SCANNED = 10000
local FIRST_LABEL_OFFSET = 6

local row_count = tonumber(ARGV[1])
local last_minute = tonumber(ARGV[2])
local step = tonumber(ARGV[3])
local should_count_halted = ARGV[4] == "1"
local should_read_topics = ARGV[5] == "1"
local labels = { unpack(ARGV, FIRST_LABEL_OFFSET) }
local shard = init_shard(KEYS[1])
local prefix = shard.prefix

local function read_counters(minute)
  return try_read("HGETALL", prefix .. ":stats:" .. format_int(minute)) or {}
end

-- Return {counter, total, …} for the `step` minutes that begin with `first_minute`.
local function sum_counters(first_minute)
  if step == 1 then return read_counters(first_minute) end
  local totals = {}
  for minute = first_minute, first_minute + step - 1 do
    for name, value in each_pair(read_counters(minute)) do
      totals[name] = (totals[name] or 0) + (tonumber(value) or 0)
    end
  end
  local fields = {}
  for name, total in pairs(totals) do
    table.insert(fields, name)
    table.insert(fields, format_int(total))
  end
  return fields
end

-- Return the row that begins at a minute, in one of the two formats that the header describes.
local function read_row(minute)
  local metrics_key = prefix .. ":work:" .. format_int(minute)
  if #labels > 0 then
    local metrics = try_read("HMGET", metrics_key, unpack(labels)) or {}
    for index = 1, #metrics do metrics[index] = metrics[index] or "" end
    return table.concat(metrics, " ")
  end
  local topics = {}
  if should_read_topics then topics = try_read("HGETALL", metrics_key) or {} end
  return { minute, sum_counters(minute), topics }
end

local function count_backlog()
  local tier_counts = try_read("HMGET", prefix .. ":backlog", "0", "1", "2", "3", "4") or {}
  local total = 0
  for _, count in ipairs(tier_counts) do total = total + (tonumber(count) or 0) end
  return total
end

local function count_halted_messages()
  local total = 0
  local scanned = 0
  local cursor = "0"
  repeat
    local page = try_read("HSCAN", prefix .. ":paused", cursor, "COUNT", "500")
    if not page then break end -- The key has the wrong type.
    local entries
    cursor, entries = unpack(page)
    for index = 1, #entries, 2 do
      local group = entries[index]
      local record = entries[index + 1]
      scanned = scanned + 1
      if string.sub(record, 1, 6) == "halted" then
        total = total + (try_read("LLEN", prefix .. ":q:" .. group) or 0)
      end
    end
  until cursor == "0" or scanned >= MAX_SCANNED
  return total
end

if last_minute == 0 then last_minute = math.floor(shard.now_ms / 60000) end
-- Rows begin at multiples of the step, so that they cover the same minutes in every call.
local last_start = last_minute - last_minute % step
local first_start = last_start - (row_count - 1) * step
local rows = {}
for minute = first_start, last_start, step do table.insert(rows, read_row(minute)) end
local scheduled = try_read("HLEN", prefix .. ":scheduled:data") or 0
local halted = should_count_halted and count_halted_messages() or 0
return { shard.now_ms, count_backlog(), rows, scheduled, halted }
