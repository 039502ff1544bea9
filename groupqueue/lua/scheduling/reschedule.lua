-- reschedule: change when a scheduled message is due.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] id        string  the message's id
-- ARGV[2] due       +delay_ms | epoch_ms
-- ARGV[3] replaces  epoch_ms or ""  for a correction, which only changes a message that is due at this time
-- Reply {"ok"} | {"due", epoch_ms after the call} for a correction | {"not scheduled"}
-- Invariants: a holding message keeps its position. Leased and paused groups keep their scores.
-- A correction copies the due time from a durable queue's row. It isn't journalled, or it would outrank newer changes.
-- A holding message (published with `hold`) waits inside its group, and blocks the messages behind it until it is due.
--@include open_shard
--@lazy check_id_route
--@lazy mark_for_migration
--@include format_int
--@include format_score
--@include read
--@include get_tier
--@include place_groups
--@include wake_worker
--@include parse_scheduled_group
--@include record_changes
local id = ARGV[1]
local requested_due = ARGV[2]
local replaces_ms = tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "prio", "paused", "scheduled", "scheduled:data",
  "scheduled:held", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local due_ms = tonumber(requested_due)
if string.sub(requested_due, 1, 1) == "+" then due_ms = shard.now_ms + due_ms end
local due = format_int(due_ms)

local function store_due_time()
  redis.call("ZADD", prefix .. ":scheduled", due, id)
  -- Make a durable queue update the message's row.
  if not replaces_ms then record_changes(shard, CHANGE_RESCHEDULED, { id }, due) end
end

-- Return whether the message is blocking its group, whose score is then the message's due time.
local function is_unleased_head(group)
  if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return false end
  local head = redis.call("LINDEX", prefix .. ":q:" .. group, 0)
  return string.sub(head, 1, ID_LENGTH) == id
end

-- During resharding, this raises an error if the message is between two shards.
if shard.move then check_id_route(shard, id) end
local holding_group = redis.call("HGET", prefix .. ":scheduled:held", id)
local previous_due = redis.call("ZSCORE", prefix .. ":scheduled", id)
local exists = holding_group or redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1
if not previous_due or not exists then return { "not scheduled" } end

local previous_ms = math.floor(tonumber(previous_due))
local depth = holding_group and read("LLEN", prefix .. ":q:" .. holding_group)
-- A holding message is no longer scheduled once its group has been purged or it is due.
if holding_group and (depth == 0 or previous_ms <= shard.now_ms) then return { "not scheduled" } end
if replaces_ms and replaces_ms ~= previous_ms then return { "due", previous_ms } end

if holding_group then
  store_due_time()
  if is_unleased_head(holding_group) then
    local tier = get_tier(shard, holding_group)
    local earliest_due = format_score(shard.now) -- place_groups postpones this to the head's new due time.
    place_groups(shard, { { holding_group, tier, earliest_due, depth } })
  end
else
  store_due_time()
  if shard.move then
    -- Resharding moves a group's scheduled messages in order of their due times, so it needs the new time too.
    local group = parse_scheduled_group(redis.call("HGET", prefix .. ":scheduled:data", id))
    mark_for_migration(shard, group, "scheduled " .. id, due)
  end
end
wake_worker(shard)
if replaces_ms then return { "due", due_ms } end
return { "ok" }
