-- Decide whether a group can be leased, and handle expired messages, damaged groups and clock changes.

--@define may_go
-- may_go: tell how many messages of a group may be leased now, in a queue that uses something
-- special (see set_flag). A group that may not go is put off; one that is being dead-lettered is
-- dealt with here. Returns also the rate to be used, if any, and the width of a wide group.
--@include score
--@include has_flag
--@include rate_of
--@include allowance
--@include dead_letter_rest
--@include wide_of
--@include width_of
--@include has_lane
local MOVING_PAUSE_MS = 200

local function may_go(shard, request, group, tier)
  local wide = wide_of(group)
  if has_flag(shard, "moving") and redis.call("HEXISTS", shard.prefix .. ":moving", wide or group) == 1 then
    redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", score(shard.now + MOVING_PAUSE_MS), group)
    return 0
  end
  if has_flag(shard, "doomed") and dead_letter_rest(shard, group, tier) then return 0 end
  local rate, most = rate_of(shard, wide or group, request.group_rate), request.batch
  if rate then
    local free = allowance(shard, rate)
    if free == 0 then
      redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", score(rate.free_us / 1000), group)
      return 0
    end
    most = math.min(most, free)
  end
  if wide and not has_lane(shard, group, tier, wide) then return 0 end
  return most, rate, not wide and width_of(shard, group)
end

--@define is_expired
-- is_expired: tell whether a message is too old to be delivered. An element that is no message never
-- is, and one with `hold` is not before it is due.
--@lazy is_held
local NEVER_EXPIRES = "0000000000000"

local function is_expired(shard, element)
  local expires = string.sub(element, 46, 58)
  if expires == NEVER_EXPIRES or #expires < 13 or string.find(expires, "%D") then return false end
  return tonumber(expires) <= shard.now_ms and not is_held(shard, element)
end

--@define drop_expired
-- drop_expired: drop the expired messages at the head of a group that is being claimed: a hundred at
-- most, within `shard.may_drop`, but at least one. Then end its lease and put it in line again.
-- They are noted in `shard.expired` as group, id, ….
--@include digits
--@include add_to
--@include score
--@include tally
--@include is_expired
--@include wide_of
--@include forget_heads
--@include end_leases
local DROPPED_AT_ONCE = 100

local function drop_expired(shard, group, tier)
  local list, dropped = shard.prefix .. ":q:" .. group, 0
  local most = math.max(1, math.min(DROPPED_AT_ONCE, shard.may_drop))
  shard.expired = shard.expired or {}
  while dropped < most do
    local element = redis.call("LINDEX", list, 0)
    if not element or not is_expired(shard, element) then break end
    redis.call("LPOP", list)
    table.insert(shard.expired, wide_of(group) or group)
    table.insert(shard.expired, string.sub(element, 1, 32))
    dropped = dropped + 1
  end
  shard.may_drop = shard.may_drop - dropped
  forget_heads(shard, { group })
  end_leases(shard, { { group, tier, score(shard.now), redis.call("LLEN", list) } })
  add_to(shard.prefix .. ":backlog", tier, digits(-dropped))
  tally(shard, "expired", dropped)
end

--@define mend
-- mend: deal with a due group that cannot be leased, so that workers do not try it over and over.
-- Only editing by hand can leave such a group. It has no messages (`element` is false) and is
-- forgotten; or its list is of another type (`element` is an error), or its lock outlives its score,
-- and it is put off.
--@include digits
--@include forget_heads
--@include end_width
--@include leave_lane
local function mend(shard, group, tier, element)
  local prefix = shard.prefix
  if not element then
    redis.call("ZREM", prefix .. ":ready:" .. tier, group)
    if not end_width(shard, group) then redis.call("HDEL", prefix .. ":prio", group) end
    redis.call("HDEL", prefix .. ":holders", group)
    forget_heads(shard, { group })
    leave_lane(shard, group, 0)
    return
  end
  if type(element) == "table" then
    redis.call("HSET", prefix .. ":errors", group, "WRONGKEY " .. prefix .. ":q:" .. group .. " is no list")
  end
  local left_ms = redis.call("PTTL", prefix .. ":lock:" .. group)
  redis.call("ZADD", prefix .. ":ready:" .. tier, "XX",
    digits(shard.now_ms + 1 + (left_ms >= 0 and left_ms or 1000)), group)
end

--@define catch_up
-- catch_up: let groups go on that the server's clock keeps waiting because it has gone back, by a correction or
-- a failover. Claims call this while the last fencing token is ahead of the clock by more than their visibility
-- timeout. Groups that were due before, or ten minutes later, are due now; leases end when they would have.
-- `clock` notes the jump as "<µs: the clock as last seen> <ms: how far it went back> <tier> <from> <upto>", the
-- last three saying which scores are still to be looked at: none once `upto` is 0. So this is done once per
-- jump, a thousand groups per call, and a second jump is noticed. The key expires when the clock has caught up.
-- Keeps: a paused group stays; a head with `hold` keeps its moment.
--@include digits
--@include score
--@include hold_due
--@include read_if_fit
local SHORT_BACKOFF_MS = 600000
local MOST_LOOKED_AT = 1000

-- Returns whether the group is due or leased for a shorter time now.
local function let_one_go(shard, ready, group, moment, back_ms)
  local lock = shard.prefix .. ":lock:" .. group
  local left_ms = redis.call("PTTL", lock)
  if left_ms < 0 then
    local due = hold_due(shard, group, score(moment))
    redis.call("ZADD", ready, "XX", due, group)
    return tonumber(due) <= shard.now
  end
  left_ms = left_ms - back_ms
  if left_ms <= 0 then return false end -- it was taken or renewed since the jump
  redis.call("PEXPIRE", lock, digits(left_ms))
  redis.call("ZADD", ready, "XX", digits(shard.now_ms + left_ms), group)
  return true
end

-- Goes on where the last call ended. Returns the tier and score to go on from, and the last score; 0 at the end.
local function go_through(shard, visibility_ms, back_ms, tier, from, upto)
  local left = MOST_LOOKED_AT
  while true do
    from = math.max(from, shard.now_ms + visibility_ms)
    local ready, has_moved = shard.prefix .. ":ready:" .. digits(tier), false
    local found = redis.call("ZRANGE", ready, digits(from), digits(upto), "BYSCORE", "LIMIT", 0, left, "WITHSCORES")
    for index = 1, #found, 2 do
      -- As long ago as it was due then, and in the same order.
      local due = math.min(tonumber(found[index + 1]) - back_ms, shard.now - (#found - index) / 2000)
      has_moved = let_one_go(shard, ready, found[index], due, back_ms) or has_moved
    end
    if #found == left * 2 then return tier, math.floor(found[#found]) + (has_moved and 0 or 1), upto end
    left, tier, from = left - #found / 2, tier - 1, 0
    if tier < 0 then return 0, 0, 0 end
  end
end

local function catch_up(shard, visibility_ms, last_token)
  local key = shard.prefix .. ":clock"
  local seen_us, back_ms, tier, from, upto =
    string.match(read_if_fit("GET", key) or "", "^(%d+) (%d+) ([0-4]) (%d+) (%d+)$")
  seen_us, back_ms, upto = tonumber(seen_us) or last_token, tonumber(back_ms) or 0, tonumber(upto) or 0
  if seen_us > shard.now_us + visibility_ms * 1000 then
    -- A ms more, so that what was due just before the jump is due before now, in its order over all tiers.
    back_ms = math.ceil((seen_us - shard.now_us) / 1000) + 1
    tier, from, upto = 4, 0, math.max(upto, math.floor(seen_us / 1000) + SHORT_BACKOFF_MS)
  end
  if upto > 0 then
    tier, from, upto = go_through(shard, visibility_ms, back_ms, tonumber(tier), tonumber(from), upto)
  end
  redis.call("SET", key, string.format("%d %d %d %d %d", shard.now_us, back_ms, tier, from, upto),
    "PX", digits(math.ceil((last_token - shard.now_us) / 1000)))
end
