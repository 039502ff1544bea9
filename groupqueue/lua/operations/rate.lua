-- rate: override the rate limit of a group or of the whole queue.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string or ""  "" for the whole queue
-- ARGV[2] rate       string        "<interval in µs> <burst>", "none" for no limit, or "" to restore the
--                                  configured rate
-- ARGV[3] cursor     string        scan cursor; starts and ends at "0"
-- ARGV[4] operation  string        operation id, shared by all calls of one change
-- Reply {previous rate or "", cursor}
-- Invariants: the rate applies from the next claim, whatever the group's state. Setting the same rate again
-- does not reset its usage. Groups deferred by the previous rate become due now. A call scans about 500
-- subgroups.
--@include open_shard
--@lazy mark_for_migration
--@include format_score
--@include format_int
--@include get_tier
--@include get_parent_group
--@include get_next_allowed_us
--@include apply_hold
--@include has_flag
--@include try_read
--@include set_flag
--@include record_call
--@include record_control
--@include wake_worker
local group, rate = ARGV[1], ARGV[2]
local cursor, operation = ARGV[3], ARGV[4]
local shard = open_shard(KEYS[1], { "prio", "paused", "rates", "scheduled", "ready:0", "ready:1",
  "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local previous = redis.call("HGET", prefix .. ":rates", group) or ""
local is_new = cursor == "0" and previous ~= rate
local deferred_until_us -- When groups deferred by the previous rate would have been due.

if is_new then
  if shard.move then mark_for_migration(shard, group) end
  if rate == "" then
    redis.call("HDEL", prefix .. ":rates", group)
  else
    redis.call("HSET", prefix .. ":rates", group, rate)
  end
  record_control(shard, "R" .. group, rate == "")
  set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  redis.pcall("HSET", prefix .. ":meta", "rated", format_int(shard.now_ms)) -- See apply_controls.
  -- The new rate starts with a full burst.
  deferred_until_us = tonumber(get_next_allowed_us(shard, group))
  redis.call("DEL", prefix .. ":tat:" .. group)
else
  deferred_until_us = tonumber(try_read("GET", prefix .. ":publisher:" .. operation) or "")
end
if not (is_new or deferred_until_us) then return { previous, "0" } end

local function cancel_deferral(name)
  local ready = prefix .. ":ready:" .. get_tier(shard, name)
  local due = redis.call("ZSCORE", ready, name)
  if due and math.abs(tonumber(due) * 1000 - deferred_until_us) < 1 then
    redis.call("ZADD", ready, "XX", apply_hold(shard, name, format_score(shard.now)), name)
  end
end
local next_cursor, slots_key = "0", prefix .. ":places:" .. group
if deferred_until_us then
  cancel_deferral(group)
  if has_flag(shard, "wide") and try_read("ZCARD", slots_key) then
    local page = redis.call("ZSCAN", slots_key, cursor, "COUNT", "500")
    next_cursor = page[1]
    for index = 1, #page[2], 2 do
      if get_parent_group(page[2][index]) == group then cancel_deferral(page[2][index]) end
    end
  end
  -- Store the time for later pages and for retries of this call.
  if is_new and next_cursor ~= "0" then record_call(shard, operation, format_int(deferred_until_us)) end
end
wake_worker(shard)
return { previous, next_cursor }
