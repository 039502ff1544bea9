-- ticks: read the last tick of each schedule and its status.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of schedules, 0..500
-- then per schedule: topic
-- Reply {now_ms, {schedule expression, tick in ms, status, 1 if the topic is paused, last message's id}, …}
--   Unknown values are "".
-- Invariants: read-only.
--@include open_shard
--@include find_topic_pause
--@include read
local shard = open_shard(KEYS[1], { "paused" })
local reply = { shard.now_ms }
for offset = 2, #ARGV do
  local topic = ARGV[offset]
  local key = shard.prefix .. ":schedule:" .. topic
  local expression, tick_ms, status, id = unpack(read("HMGET", key, "times", "tick", "became", "id"))
  local is_paused = find_topic_pause(shard, topic) and 1 or 0
  reply[#reply + 1] = { expression or "", tick_ms or "", status or "", is_paused, id or "" }
end
return reply
