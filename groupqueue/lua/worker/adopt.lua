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
local cursor = ARGV[1]
local count = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "paused", "errors", "unhandled", "ready:0", "ready:1", "ready:2",
  "ready:3", "ready:4" })
local prefix = shard.prefix
local has_handler = {}
for number = 1, count do has_handler[ARGV[number + 2]] = true end

-- Resume a group if its wait is over, and return whether it became due. `entry` is its value in `unhandled`.
local function adopt_group(group, entry)
  -- The entry is "<time of parking> <reason>". The reason is the topic that lacks a handler, or names a paused topic.
  local since_ms, reason = string.match(entry, "^(%d+) (.*)$")
  if not reason then return false end
  local paused_topic = get_paused_topic(reason)
  local has_pause_ended = paused_topic and not find_topic_pause(shard, paused_topic)
  if not has_handler[reason] and not has_pause_ended then return false end
  if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return false end

  redis.call("HDEL", prefix .. ":unhandled", group)
  -- An empty error is the placeholder that park_for_pause stores.
  if redis.call("HGET", prefix .. ":errors", group) == "" then redis.call("HDEL", prefix .. ":errors", group) end
  if redis.call("HEXISTS", prefix .. ":paused", group) == 1 then return false end

  local parent = get_parent_group(group)
  if parent and paused_topic then
    -- This is a subgroup: one message of a concurrent group, which kept its slot in `places:<parent>` during the
    -- pause. The parent may have fewer slots by now, so the subgroup must acquire a slot again.
    redis.pcall("ZADD", prefix .. ":places:" .. parent, "XX", SLOT_NONE, group)
    -- Retries of any topic may have waited for the slot, so restart their time limits, as at the end of a pause of
    -- the parent. "P<group>" names such a pause; see operations/_retry_clocks.lua.
    record_resume(shard, "P" .. parent)
  end
  local due_ms = math.min(tonumber(since_ms), shard.now_ms) -- since_ms is ahead after a clock jump.
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, group), "XX", "LT", format_int(due_ms), group)
  return true
end

local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":unhandled", cursor, "COUNT", "400"))
local adopted = 0
for index = 1, #entries, 2 do
  local is_resumed = adopt_group(entries[index], entries[index + 1])
  if is_resumed then adopted = adopted + 1 end
end
if adopted > 0 then wake_worker(shard) end
return { next_cursor, adopted }
