-- trend: read what was published and handled, minute by minute.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] minutes  integer  how many, 1..120
-- ARGV[2] last     integer  the last one, in minutes since the epoch; 0 for the running one
-- Reply {now_ms, messages in the queue, {{minute, {counter, number, …}, {topic, figures, …}}, …}}, oldest first;
--   counters as in `stats`, figures as in worker/report.lua
-- Invariants: nothing is written.
--@include init_shard
--@include format_int
--@include try_read
local shard = init_shard(KEYS[1])
local messages, minutes = 0, {}
for _, number in ipairs(try_read("HMGET", shard.prefix .. ":backlog", "0", "1", "2", "3", "4") or {}) do
  messages = messages + (tonumber(number or "0") or 0)
end
local last = tonumber(ARGV[2])
if last == 0 then last = math.floor(shard.now_ms / 60000) end
for minute = last - tonumber(ARGV[1]) + 1, last do
  minutes[#minutes + 1] = { minute,
    try_read("HGETALL", shard.prefix .. ":stats:" .. format_int(minute)) or {},
    try_read("HGETALL", shard.prefix .. ":work:" .. format_int(minute)) or {} }
end
return { shard.now_ms, messages, minutes }
