-- tick: publish the message of a schedule's tick, unless that was done or decided before.
-- FLAGS
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] topic     string   whose schedule it is
-- ARGV[2] times     string   when it ticks; others than noted make the schedule a new one
-- ARGV[3] tick_ms   integer or ""  ""  an operator wants the message now, whatever the schedule says
-- ARGV[4] since_ms  integer  since when the worker knows the schedule
-- ARGV[5] late_ms   integer or ""  how late the tick may be; "" for any
-- ARGV[6] overlap   queue | skip   skip: leave it out while the message before is not done
-- ARGV[7] arrival   fair | front   where a new group joins the line of its tier
-- ARGV[8] max_depth integer  messages the group may have waiting; 0 for any number
-- ARGV[9] group     string
-- ARGV[10] tier     0..4     used if the group is new
-- ARGV[11] id       32 hex digits
-- ARGV[12] body     bytes    opaque
-- Reply {word, server time in ms}: "published"; "known": a worker has seen to this tick; "early"; or why it
--   is left out: "new" (from before the schedule), "late", "running" or "full"
-- Invariants: as publish; each tick is decided once, and only one later than those before; a new schedule begins
-- without the ticks from before a worker knew it.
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
--@include read
local KEPT_MS = "2592000000" -- 30 days after a worker has last asked
local MAX_SKEW_MS = 60000 -- after a failover or resharding, a slower clock must not repeat ticks
local shard = open_shard(KEYS[1], { "paused" })
local prefix, now_ms, key = shard.prefix, shard.now_ms, shard.prefix .. ":schedule:" .. ARGV[1]
local group, id, tick_ms = ARGV[9], ARGV[11], tonumber(ARGV[3])
local times, last_ms, last_id, last_group = unpack(read("HMGET", key, "times", "tick", "id", "group"))
last_ms = tonumber(last_ms or "") or 0
if last_id == id then return { "published", now_ms } end -- the reply was lost

local function is_unfinished()
  if not last_id or not last_group then return false end
  if has_flag(shard, "wide") and redis.call("EXISTS", prefix .. ":q:" .. get_subgroup_name(last_group, last_id)) == 1 then
    return true
  end
  reset_read_budget(shard)
  return redis.call("HEXISTS", prefix .. ":scheduled:data", last_id) == 1
    or redis.call("EXISTS", prefix .. ":q:" .. last_group) == 1 and find_position(shard, last_group, last_id) ~= nil
end

local function decided()
  if not tick_ms then return "published" end
  if tick_ms > now_ms then return "early" end
  if tick_ms <= last_ms and last_ms <= now_ms + MAX_SKEW_MS then return "known" end
  -- Much later than now: the server's clock went back, and the schedule goes on from here.
  if last_ms > now_ms or times ~= ARGV[2] and tick_ms < tonumber(ARGV[4]) then return "new" end
  if ARGV[5] ~= "" and tick_ms < now_ms - tonumber(ARGV[5]) then return "late" end
  return ARGV[6] == "skip" and is_unfinished() and "running" or "published"
end

local function publish()
  local list, max_depth = prefix .. ":q:" .. group, tonumber(ARGV[8])
  read("LLEN", list) -- before anything is written
  local arriving, claimable = { groups = { group }, tiers = ARGV[10] }, 0
  arriving.elements = { id .. format_int(now_ms) .. "0000000000000" .. ARGV[12] }
  if is_scheduled_due(shard) and promote_before_publish(shard) then
    defer_messages(shard, arriving)
  else
    if max_depth > 0 and redis.call("LLEN", list) >= max_depth then return "full" end
    claimable = append(shard, arriving, ARGV[7])
  end
  redis.call("HSET", key, "id", id, "group", group)
  increment_stat(shard, "published", 1)
  if claimable > 0 then wake_worker(shard) end
  return "published"
end

if shard.move then mark_for_migration(shard, group, "key schedule:" .. ARGV[1]) end
local word = decided()
if word == "published" then word = publish() end
if tick_ms and word ~= "early" then
  redis.call("HSET", key, "times", ARGV[2])
  redis.call("HSETNX", key, "group", group) -- with which it goes to another shard
  if word ~= "known" then redis.call("HSET", key, "tick", format_int(tick_ms), "became", word) end
end
redis.call("PEXPIRE", key, KEPT_MS)
return { word, now_ms }
