-- rate: set how often messages of a group, or of the whole queue, may be delivered.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string or ""   "" for the whole queue
-- ARGV[2] rate    "<interval in µs> <burst>" | "none" (no limit, whatever the settings say) |
--                 "" (as the settings say)
-- ARGV[3] cursor  string   "0" at first, then what the last reply said, until "0"
-- ARGV[4] operation  string  the same for all calls of one change
-- Reply {former rate, or "" when there was none, cursor}
-- Invariants: the rate applies from the next claim on, in whatever state a group is. Setting the same rate again
-- does not forget what it has let through. Groups that the former rate has put off are due now; of a wide
-- group a call looks at about 500 started messages.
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
--@include wake_worker
local shard = open_shard(KEYS[1], { "prio", "paused", "rates", "scheduled", "ready:0", "ready:1",
  "ready:2", "ready:3", "ready:4" })
local prefix, group, cursor = shard.prefix, ARGV[1], ARGV[3]
local former = redis.call("HGET", prefix .. ":rates", group) or ""
local is_new = cursor == "0" and former ~= ARGV[2]
local free -- the moment in µs until which the former rate has put off groups

if is_new then
  if shard.move then mark_for_migration(shard, group) end
  if ARGV[2] == "" then
    redis.call("HDEL", prefix .. ":rates", group)
  else
    redis.call("HSET", prefix .. ":rates", group, ARGV[2])
  end
  set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  -- The new rate begins unused.
  free = tonumber(get_next_allowed_us(shard, group))
  redis.call("DEL", prefix .. ":tat:" .. group)
else
  free = tonumber(try_read("GET", prefix .. ":publisher:" .. ARGV[4]) or "")
end
if not (is_new or free) then return { former, "0" } end

local function let_go(put_off)
  local ready = prefix .. ":ready:" .. get_tier(shard, put_off)
  local due = redis.call("ZSCORE", ready, put_off)
  if due and math.abs(tonumber(due) * 1000 - free) < 1 then
    redis.call("ZADD", ready, "XX", apply_hold(shard, put_off, format_score(shard.now)), put_off)
  end
end
local following, lanes = "0", prefix .. ":places:" .. group
if free then
  let_go(group)
  if has_flag(shard, "wide") and try_read("ZCARD", lanes) then
    local page = redis.call("ZSCAN", lanes, cursor, "COUNT", "500")
    following = page[1]
    for index = 1, #page[2], 2 do
      if get_parent_group(page[2][index]) == group then let_go(page[2][index]) end
    end
  end
  -- The next calls of this change, and a repetition of this one, read the moment from here.
  if is_new and following ~= "0" then record_call(shard, ARGV[4], format_int(free)) end
end
wake_worker(shard)
return { former, following }
