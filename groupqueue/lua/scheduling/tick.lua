-- tick: publish a periodic message unless its tick has already been processed.
-- FLAGS
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] topic      string         identifies the schedule
-- ARGV[2] times      string         schedule expression; changing it starts a new schedule
-- ARGV[3] tick_ms    integer or ""  time of the tick; "" publishes immediately
-- ARGV[4] since_ms   integer        when the worker loaded the schedule
-- ARGV[5] late_ms    integer or ""  maximum lateness; "" for no limit
-- ARGV[6] overlap    queue | skip   what to do if the previous message is unfinished
-- ARGV[7] arrival    fair | front   position of a new group in its tier's ready set
-- ARGV[8] max_depth  integer        maximum messages in the group; 0 for no limit
-- ARGV[9] group      string
-- ARGV[10] tier      0..4           used if the group is new
-- ARGV[11] id        32 hex digits
-- ARGV[12] body      bytes          opaque
-- ARGV[13] operation 32 hex digits  identifies the call; all workers use the same id for a tick
-- ARGV[14] expires_ms integer       the message's time to live; 0 for no limit
-- ARGV[15] result_ms integer        how long to keep a new task record; 0 for none
-- ARGV[16] message_topic string     differs from `topic` for a task; a pause of either skips the tick
-- ARGV[17] width     integer        the group's concurrency limit; 0 leaves it unchanged
-- Reply {status, now_ms}
--   status  "published", "known" (already processed), "early", or the reason for skipping the tick: "new" (it
--           predates the schedule), "paused", "late", "running" or "full"
-- Invariants: same as `publish`. Each tick is processed once, in increasing order. A new schedule skips ticks
-- from before a worker loaded it.
--@include open_shard
--@lazy mark_for_migration
--@include format_int
--@include increment_stat
--@include wake_worker
--@include append
--@include reset_read_budget
--@lazy find_position
--@include has_flag
--@lazy get_subgroup_name
--@include is_scheduled_due
--@lazy promote_before_publish
--@lazy defer_messages
--@lazy create_task_record
--@include read
--@lazy find_topic_pause
local SCHEDULE_TTL_MS = "2592000000" -- 30 days after the last call.
local MAX_SKEW_MS = 60000 -- After a failover or resharding, a slower clock must not repeat ticks.

local topic = ARGV[1]
local expression = ARGV[2]
local tick_ms = tonumber(ARGV[3])
local since_ms = tonumber(ARGV[4])
local late_ms = ARGV[5]
local overlap = ARGV[6]
local arrival = ARGV[7]
local max_depth = tonumber(ARGV[8])
local group = ARGV[9]
local tier = ARGV[10]
local id = ARGV[11]
local body = ARGV[12]
local operation = ARGV[13]
local expires_ms = tonumber(ARGV[14])
local result_ms = ARGV[15]
local message_topic = ARGV[16]
local width = ARGV[17]
local shard = open_shard(KEYS[1], { "paused" })
local prefix = shard.prefix
local now_ms = shard.now_ms
-- The schedule's state is a hash with these fields:
--   times                 the schedule expression
--   tick, became          the time and status of the last tick that was processed
--   id, group, operation  the last message that was published, and the call that published it
local key = shard.prefix .. ":schedule:" .. topic
local last_expression, last_ms, last_id, last_group, last_operation =
  unpack(read("HMGET", key, "times", "tick", "id", "group", "operation"))
last_ms = tonumber(last_ms or "") or 0
if last_operation == operation then return { "published", now_ms } end -- A retry after a lost reply.

-- Return whether the schedule's previous message is still in a subgroup, among the scheduled messages or in its group.
local function is_unfinished()
  if not last_id or not last_group then return false end
  -- A concurrent ("wide") group moves each message that it starts to a subgroup of its own.
  if has_flag(shard, "wide") then
    local subgroup = get_subgroup_name(last_group, last_id)
    if redis.call("EXISTS", prefix .. ":q:" .. subgroup) == 1 then return true end
  end
  if redis.call("HEXISTS", prefix .. ":scheduled:data", last_id) == 1 then return true end
  if redis.call("EXISTS", prefix .. ":q:" .. last_group) == 0 then return false end
  reset_read_budget(shard) -- Limits how much of the group find_position reads.
  return find_position(shard, last_group, last_id) ~= nil
end

-- Return the status of a tick that must not be published, or nil to publish it.
local function find_skip_reason()
  if not tick_ms then return nil end
  if tick_ms > now_ms then return "early" end
  if tick_ms <= last_ms and last_ms <= now_ms + MAX_SKEW_MS then return "known" end
  -- A last tick far in the future means that the clock moved backwards. Restart the schedule from now.
  if last_ms > now_ms then return "new" end
  local is_new_schedule = expression ~= last_expression
  if is_new_schedule and tick_ms < since_ms then return "new" end
  if shard.flags ~= "" and (find_topic_pause(shard, topic) or find_topic_pause(shard, message_topic)) then
    return "paused"
  end
  if late_ms ~= "" and tick_ms < now_ms - tonumber(late_ms) then return "late" end
  if overlap == "skip" and is_unfinished() then return "running" end
  return nil
end

-- Return the message in the form that `append` takes, and check the types of the keys that it needs.
local function stage_tick()
  read("LLEN", prefix .. ":q:" .. group)
  local expires = NO_EXPIRY
  if expires_ms > 0 then expires = string.format(TIMESTAMP_FORMAT, now_ms + expires_ms) end
  local element = id .. format_int(now_ms) .. expires .. body
  local staged = { groups = { group }, tiers = tier, elements = { element } }
  if width ~= "0" then
    read("HLEN", prefix .. ":wide")
    for number = 0, 4 do read("ZCARD", prefix .. ":ready:" .. format_int(number)) end
    staged.widths = { width }
  end
  return staged
end

-- Store the message and record it as the schedule's last. Return "published", or "full" if its group has no room.
local function publish()
  local staged = stage_tick()
  local claimable = 0
  -- Move the scheduled messages that are due to their groups first. A backlog remains if one call can't move them all.
  local has_due_backlog = false
  if is_scheduled_due(shard) then has_due_backlog = promote_before_publish(shard) end
  if has_due_backlog then
    -- Schedule the message behind the backlog, which it must not overtake. As with a direct call of `publish_with`,
    -- `max_depth` isn't checked for a deferred message, so the group can exceed the limit.
    defer_messages(shard, staged)
  else
    -- The depth includes the messages that have just been promoted.
    if max_depth > 0 and redis.call("LLEN", prefix .. ":q:" .. group) >= max_depth then return "full" end
    claimable = append(shard, staged, arrival)
  end
  redis.call("HSET", key, "id", id, "group", group, "operation", operation)
  if result_ms ~= "0" then create_task_record(shard, id, group, body, result_ms) end
  increment_stat(shard, "published", 1)
  if claimable > 0 then wake_worker(shard) end
  return "published"
end

-- During resharding, the schedule's state must move with its group.
if shard.move then mark_for_migration(shard, group, "key schedule:" .. topic) end
local status = find_skip_reason()
if not status then status = publish() end
-- Record the tick as processed, unless it must be sent again later or the call had no tick.
if tick_ms and status ~= "early" then
  redis.call("HSET", key, "times", expression)
  redis.call("HSETNX", key, "group", group) -- Resharding moves the schedule with this group.
  if status ~= "known" then redis.call("HSET", key, "tick", format_int(tick_ms), "became", status) end
end
redis.call("PEXPIRE", key, SCHEDULE_TTL_MS)
return { status, now_ms }
