-- reschedule: change when a scheduled message is due.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string  the message's id
-- ARGV[2] due     +delay_ms | epoch_ms
-- Reply {"ok"} | {"not scheduled"}
-- Invariants: a holding message keeps its position. Leased and paused groups keep their scores.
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
local id, requested_due = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "prio", "paused", "scheduled", "scheduled:data",
  "scheduled:held", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
if shard.move then check_id_route(shard, id) end
local group = redis.call("HGET", prefix .. ":scheduled:held", id)
local previous = redis.call("ZSCORE", prefix .. ":scheduled", id)
local exists = group or redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1
if not previous or not exists then return { "not scheduled" } end

local due = tonumber(requested_due) + (string.sub(requested_due, 1, 1) == "+" and shard.now_ms or 0)
local depth = group and read("LLEN", prefix .. ":q:" .. group)
-- A holding message is no longer scheduled once it is due or its group has been purged.
if group and (depth == 0 or tonumber(previous) <= shard.now_ms) then return { "not scheduled" } end

redis.call("ZADD", prefix .. ":scheduled", format_int(due), id)
record_changes(shard, "S", { id }, format_int(due))
if shard.move and not group then
  mark_for_migration(shard, parse_scheduled_group(redis.call("HGET", prefix .. ":scheduled:data", id)),
    "scheduled " .. id, format_int(due))
end
local is_waiting = group and redis.call("EXISTS", prefix .. ":lock:" .. group) == 0
if is_waiting and string.sub(redis.call("LINDEX", prefix .. ":q:" .. group, 0), 1, ID_LENGTH) == id then
  place_groups(shard, { { group, get_tier(shard, group), format_score(shard.now), depth } })
end
wake_worker(shard)
return { "ok" }
