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
--@include init_shard
--@include format_int
--@include try_read
local MAX_SCANNED = 10000
local row_count, last = tonumber(ARGV[1]), tonumber(ARGV[2])
local step, should_count_halted = tonumber(ARGV[3]), ARGV[4] == "1"
local should_read_topics = ARGV[5] == "1"
local shard = init_shard(KEYS[1])

local function sum_counters(first)
  local totals, fields = {}, {}
  for minute = first, first + step - 1 do
    local counters = try_read("HGETALL", shard.prefix .. ":stats:" .. format_int(minute)) or {}
    if step == 1 then return counters end
    for index = 1, #counters, 2 do
      local name = counters[index]
      totals[name] = (totals[name] or 0) + (tonumber(counters[index + 1]) or 0)
    end
  end
  for name, total in pairs(totals) do
    fields[#fields + 1] = name
    fields[#fields + 1] = format_int(total)
  end
  return fields
end

local function count_halted_messages()
  local total, scanned, cursor = 0, 0, "0"
  repeat
    local page = try_read("HSCAN", shard.prefix .. ":paused", cursor, "COUNT", "500") or { "0", {} }
    cursor = page[1]
    scanned = scanned + #page[2] / 2
    for index = 1, #page[2], 2 do
      if string.sub(page[2][index + 1], 1, 6) == "halted" then
        total = total + (try_read("LLEN", shard.prefix .. ":q:" .. page[2][index]) or 0)
      end
    end
  until cursor == "0" or scanned >= MAX_SCANNED
  return total
end

local messages, minutes = 0, {}
for _, number in ipairs(try_read("HMGET", shard.prefix .. ":backlog", "0", "1", "2", "3", "4") or {}) do
  messages = messages + (tonumber(number or "0") or 0)
end
if last == 0 then last = math.floor(shard.now_ms / 60000) end
last = last - last % step

local function read_labels(minute)
  local values = try_read("HMGET", shard.prefix .. ":work:" .. format_int(minute), unpack(ARGV, 6)) or {}
  for index = 1, #values do values[index] = values[index] or "" end
  return table.concat(values, " ")
end

for minute = last - (row_count - 1) * step, last, step do
  minutes[#minutes + 1] = #ARGV > 5 and read_labels(minute) or { minute, sum_counters(minute),
    should_read_topics and try_read("HGETALL", shard.prefix .. ":work:" .. format_int(minute)) or {} }
end
return { shard.now_ms, messages, minutes, try_read("HLEN", shard.prefix .. ":scheduled:data") or 0,
  should_count_halted and count_halted_messages() or 0 }
