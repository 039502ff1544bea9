-- cancel: cancel a scheduled message before it is due.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] id         string  the message's id
-- ARGV[2] operation  string  unique id, used to detect retries
-- Reply {"ok", group} | {"not scheduled"} | {"too deep", group} | {"repeated"}
-- Invariants: the dedup key is freed. A leased head is never removed. A holding message is only found among the
-- first 1,000 messages of its group.
-- A holding message (published with `hold`) waits inside its group, and blocks the messages behind it until it is due.
--@include open_shard
--@lazy check_id_route
--@include increment
--@include format_score
--@include read
--@include get_tier
--@include increment_stat
--@include clear_head_state
--@include delete_scheduled
--@include reduce_or_clear_cascade
--@include place_groups
--@include wake_worker
--@include is_repeated
--@include record_call
--@include parse_scheduled_group
--@include record_changes
local MAX_SEARCHED = 1000
local SEARCH_CHUNK_SIZE = 50 -- Small, because messages can be large.
local SEQUENCE = "1" -- Each operation has its own id and makes only one call.

local id = ARGV[1]
local operation = ARGV[2]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused",
  "scheduled", "scheduled:data", "scheduled:held", "scheduled:dedup", "ready:0", "ready:1",
  "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if is_repeated(shard, operation, SEQUENCE) then return { "repeated" } end
-- During resharding, this raises an error if the message is between two shards.
if shard.move then check_id_route(shard, id) end
local data = redis.call("HGET", prefix .. ":scheduled:data", id)
local holding_group = redis.call("HGET", prefix .. ":scheduled:held", id)
local due = redis.call("ZSCORE", prefix .. ":scheduled", id)
if not due or not (data or holding_group) then return { "not scheduled" } end

local dedup_key = redis.call("HGET", prefix .. ":scheduled:dedup", id)
local dedup_record = dedup_key and read("GET", prefix .. ":dedup:" .. dedup_key)

local function finish_cancellation()
  delete_scheduled(shard, { id })
  -- Free the dedup key unless another message has reused it. The record is "<id><digest>".
  if dedup_record and string.sub(dedup_record, 1, ID_LENGTH) == id then
    redis.call("DEL", prefix .. ":dedup:" .. dedup_key)
  end
  increment_stat(shard, "cancelled", 1)
  record_changes(shard, CHANGE_FINISHED, { id }) -- Makes a durable queue delete the message's row.
  record_call(shard, operation, SEQUENCE)
end

-- Return the message's position (1 for the head) and its element, or nil.
local function find_message(list, depth)
  for start = 0, math.min(depth, MAX_SEARCHED) - 1, SEARCH_CHUNK_SIZE do
    local elements = redis.call("LRANGE", list, start, start + SEARCH_CHUNK_SIZE - 1)
    for index, element in ipairs(elements) do
      if string.sub(element, 1, ID_LENGTH) == id then return start + index, element end
    end
  end
  return nil
end

-- A holding message is already in its group, and cannot be cancelled once it is due. Return the script's reply.
local function cancel_holding(group)
  local list = prefix .. ":q:" .. group
  local depth = read("LLEN", list)
  if tonumber(due) <= shard.now_ms then return { "not scheduled" } end
  local position, element = find_message(list, depth)
  if not position then
    if depth > MAX_SEARCHED then return { "too deep", group } end
    delete_scheduled(shard, { id }) -- The group was purged.
    return { "not scheduled" }
  end
  local is_head = position == 1
  if is_head and redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return { "not scheduled" } end

  local tier = get_tier(shard, group)
  redis.call("LREM", list, 1, element)
  increment(prefix .. ":backlog", tier, "-1")
  -- If the message was waiting to be dead-lettered with its group, one fewer is waiting.
  reduce_or_clear_cascade(shard, group, 1, position)
  finish_cancellation()
  if is_head then
    clear_head_state(shard, { group })
    -- The message no longer blocks its group, so make the group due, or remove it if it is empty.
    local group_due = format_score(shard.now)
    local remaining = depth - 1
    place_groups(shard, { { group, tier, group_due, remaining } })
    wake_worker(shard)
  end
  return { "ok", group }
end

if not data then return cancel_holding(holding_group) end
finish_cancellation()
return { "ok", parse_scheduled_group(data) }
