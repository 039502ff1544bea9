-- ticks: read the last tick of each schedule and its status.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of schedules, 0..500
-- then per schedule: topic
-- Reply {now_ms, {schedule expression, tick in ms, status, 1 if the topic is paused}, …}; unknown values are ""
-- Invariants: read-only.
--@include open_shard
--@include find_topic_pause
--@include read
local shard = open_shard(KEYS[1], { "paused" })
local reply = { shard.now_ms }
for offset = 2, #ARGV do
  local row = read("HMGET", shard.prefix .. ":schedule:" .. ARGV[offset], "times", "tick", "became")
  reply[#reply + 1] = { row[1] or "", row[2] or "", row[3] or "", find_topic_pause(shard, ARGV[offset]) and 1 or 0 }
end
return reply
