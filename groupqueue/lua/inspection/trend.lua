-- trend: read per-minute publishing and handler metrics.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] minutes  integer  maximum number of rows, 1..1500
-- ARGV[2] last     integer  final minute, counted from the epoch; 0 for the current minute
-- ARGV[3] step     integer  minutes per row, 1..15; their counters are summed
-- ARGV[4] halted   string   scan cursor at which to count the messages in halted groups, or "" to count none
-- ARGV[5] topics   0 | 1    whether to read the metrics of each topic; requires a step of 1
-- then per label: label
-- Reply {now_ms, backlog, {{minute, {counter, value, …}, {topic, metrics, …}}, …}, scheduled, halted, cursor}
--   Rows are oldest first. The counters are those of `stats`. See worker/report_metrics.lua for the metrics.
--   `scheduled` counts messages that are not in the backlog yet, and `halted` those in one page of halted groups.
--   `cursor` is that of the next page, or "0".
--   With labels, each row is only one string: the metrics of those labels.
-- Invariants: read-only. To bound the cost, a call omits the older rows once it has read about 2,000 fields, and scans
-- about 500 paused or halted groups.
--
-- Each minute has two hashes: `stats:<minute>` for the counters, and `work:<minute>` for the metrics by label. A label
-- is a topic, followed by the task's name for a task.
--@include init_shard
--@include format_int
--@include try_read
--@include each_pair
local MAX_FIELDS = 2000
local FIELDS_PER_COMMAND = 4 -- A command costs about as much as reading this many fields.
local HELD_PAGE_SIZE = "500"
local FIRST_LABEL_OFFSET = 6

local row_count = tonumber(ARGV[1])
local last_minute = tonumber(ARGV[2])
local step = tonumber(ARGV[3])
local halted_cursor = ARGV[4]
local should_read_topics = ARGV[5] == "1"
local labels = { unpack(ARGV, FIRST_LABEL_OFFSET) }
local shard = init_shard(KEYS[1])
local prefix = shard.prefix
local fields_read = 0

local function read_fields(key)
  local fields = try_read("HGETALL", key) or {}
  fields_read = fields_read + FIELDS_PER_COMMAND + #fields / 2
  return fields
end

local function read_counters(minute)
  return read_fields(prefix .. ":stats:" .. format_int(minute))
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
    fields_read = fields_read + FIELDS_PER_COMMAND
    for index = 1, #metrics do metrics[index] = metrics[index] or "" end
    return table.concat(metrics, " ")
  end
  local topics = {}
  if should_read_topics then topics = read_fields(metrics_key) end
  return { minute, sum_counters(minute), topics }
end

local function count_backlog()
  local tier_counts = try_read("HMGET", prefix .. ":backlog", "0", "1", "2", "3", "4") or {}
  local total = 0
  for _, count in ipairs(tier_counts) do total = total + (tonumber(count) or 0) end
  return total
end

-- Return the number of messages in a page of halted groups, and the next cursor.
local function count_halted_messages()
  if halted_cursor == "" then return 0, "0" end
  local page = try_read("HSCAN", prefix .. ":paused", halted_cursor, "COUNT", HELD_PAGE_SIZE)
  if not page then return 0, "0" end -- The key has the wrong type.
  local cursor, entries = unpack(page)
  local total = 0
  for index = 1, #entries, 2 do
    local group = entries[index]
    local record = entries[index + 1]
    if string.sub(record, 1, 6) == "halted" then total = total + (try_read("LLEN", prefix .. ":q:" .. group) or 0) end
  end
  return total, cursor
end

if last_minute == 0 then last_minute = math.floor(shard.now_ms / 60000) end
-- Rows begin at multiples of the step, so that they cover the same minutes in every call.
local last_start = last_minute - last_minute % step
local newest_first = {}
repeat
  table.insert(newest_first, read_row(last_start - #newest_first * step))
until #newest_first >= row_count or fields_read >= MAX_FIELDS
local rows = {}
for index = #newest_first, 1, -1 do table.insert(rows, newest_first[index]) end
local scheduled = try_read("HLEN", prefix .. ":scheduled:data") or 0
local halted, cursor = count_halted_messages()
return { shard.now_ms, count_backlog(), rows, scheduled, halted, cursor }
