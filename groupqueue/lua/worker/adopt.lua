-- adopt: resume groups that were parked because no worker had a handler for their topic, or it was paused.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] count   integer  number of topics that the worker handles
-- then per topic: name
-- Reply {cursor, groups resumed}
-- Invariants: leased, paused and halted groups are unaffected. Resumed groups regain their original position
-- in the ready set.
--@include open_shard
--@include get_tier
--@include format_int
--@include wake_worker
--@include get_parent_group
--@include get_paused_topic
--@include find_topic_pause
--@include record_resume
local cursor, count = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "paused", "errors", "unhandled", "ready:0", "ready:1", "ready:2",
  "ready:3", "ready:4" })
local prefix, has_handler, adopted = shard.prefix, {}, 0
for number = 1, count do has_handler[ARGV[number + 2]] = true end
local page = redis.call("HSCAN", prefix .. ":unhandled", cursor, "COUNT", "400")
for index = 1, #page[2], 2 do
  local group = page[2][index]
  local since_ms, topic = string.match(page[2][index + 1], "^(%d+) (.*)$")
  local paused_topic = topic and get_paused_topic(topic)
  local is_ready = has_handler[topic] or paused_topic and not find_topic_pause(shard, paused_topic)
  if is_ready and redis.call("EXISTS", prefix .. ":lock:" .. group) == 0 then
    redis.call("HDEL", prefix .. ":unhandled", group)
    if redis.call("HGET", prefix .. ":errors", group) == "" then redis.call("HDEL", prefix .. ":errors", group) end
    if redis.call("HEXISTS", prefix .. ":paused", group) == 0 then
      local parent = paused_topic and get_parent_group(group)
      -- The width may have shrunk, so the subgroup must acquire its slot again.
      if parent then redis.pcall("ZADD", prefix .. ":places:" .. parent, "XX", "0", group) end
      if parent then record_resume(shard, "P" .. parent) end -- Retries of any topic may have waited for the slot.
      redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, group), "XX", "LT",
        -- since_ms is ahead after a clock jump.
        format_int(math.min(tonumber(since_ms), shard.now_ms)), group)
      adopted = adopted + 1
    end
  end
end
if adopted > 0 then wake_worker(shard) end
return { page[1], adopted }
