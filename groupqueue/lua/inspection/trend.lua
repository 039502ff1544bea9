-- trend: read per-minute publishing and handler metrics.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] minutes  integer  number of minutes, 1..120
-- ARGV[2] last     integer  final minute, counted from the epoch; 0 for the current minute
-- Reply {now_ms, backlog, {{minute, {counter, value, …}, {topic, metrics, …}}, …}}, oldest first
--   The counters are those of `stats`. See worker/report.lua for the metrics.
-- Invariants: read-only.
--@include init_shard
--@include format_int
--@include try_read
local minute_count, last = tonumber(ARGV[1]), tonumber(ARGV[2])
local shard = init_shard(KEYS[1])
local messages, minutes = 0, {}
for _, number in ipairs(try_read("HMGET", shard.prefix .. ":backlog", "0", "1", "2", "3", "4") or {}) do
  messages = messages + (tonumber(number or "0") or 0)
end
if last == 0 then last = math.floor(shard.now_ms / 60000) end
for minute = last - minute_count + 1, last do
  minutes[#minutes + 1] = { minute,
    try_read("HGETALL", shard.prefix .. ":stats:" .. format_int(minute)) or {},
    try_read("HGETALL", shard.prefix .. ":work:" .. format_int(minute)) or {} }
end
return { shard.now_ms, messages, minutes }
