-- Decide whether a group can be leased, and handle expired messages, damaged groups and clock changes.

--@define get_lease_limit
-- get_lease_limit: tell how many messages of a group may be leased now, in a queue that uses something
-- special (see set_flag). A group that may not go is put off; one that is being dead-lettered is
-- dealt with here. Returns also the rate to be used, if any, and the width of a wide group.
--@include format_score
--@include has_flag
--@include get_rate
--@include get_allowance
--@include dead_letter_remaining
--@include get_parent_group
--@include get_width
--@include acquire_slot
local MOVING_PAUSE_MS = 200

local function get_lease_limit(shard, request, group, tier)
  local wide = get_parent_group(group)
  if has_flag(shard, "moving") and redis.call("HEXISTS", shard.prefix .. ":moving", wide or group) == 1 then
    redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_score(shard.now + MOVING_PAUSE_MS), group)
    return 0
  end
  if has_flag(shard, "doomed") and dead_letter_remaining(shard, group, tier) then return 0 end
  local rate, most = get_rate(shard, wide or group, request.group_rate), request.batch
  if rate then
    local free = get_allowance(shard, rate)
    if free == 0 then
      redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_score(rate.free_us / 1000), group)
      return 0
    end
    most = math.min(most, free)
  end
  if wide and not acquire_slot(shard, group, tier, wide) then return 0 end
  return most, rate, not wide and get_width(shard, group)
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
--@include format_int
--@include increment
--@include format_score
--@include increment_stat
--@include is_expired
--@include get_parent_group
--@include clear_head_state
--@include end_leases
local DROP_CHUNK_SIZE = 100

local function drop_expired(shard, group, tier)
  local list, dropped = shard.prefix .. ":q:" .. group, 0
  local most = math.max(1, math.min(DROP_CHUNK_SIZE, shard.may_drop))
  shard.expired = shard.expired or {}
  while dropped < most do
    local element = redis.call("LINDEX", list, 0)
    if not element or not is_expired(shard, element) then break end
    redis.call("LPOP", list)
    table.insert(shard.expired, get_parent_group(group) or group)
    table.insert(shard.expired, string.sub(element, 1, 32))
    dropped = dropped + 1
  end
  shard.may_drop = shard.may_drop - dropped
  clear_head_state(shard, { group })
  end_leases(shard, { { group, tier, format_score(shard.now), redis.call("LLEN", list) } })
  increment(shard.prefix .. ":backlog", tier, format_int(-dropped))
  increment_stat(shard, "expired", dropped)
end

--@define handle_damaged_group
-- mend: deal with a due group that cannot be leased, so that workers do not try it over and over.
-- Only editing by hand can leave such a group. It has no messages (`element` is false) and is
-- forgotten; or its list is of another type (`element` is an error), or its lock outlives its score,
-- and it is put off.
--@include format_int
--@include clear_head_state
--@include keep_width_if_active
--@include release_slot
local function handle_damaged_group(shard, group, tier, element)
  local prefix = shard.prefix
  if not element then
    redis.call("ZREM", prefix .. ":ready:" .. tier, group)
    if not keep_width_if_active(shard, group) then redis.call("HDEL", prefix .. ":prio", group) end
    redis.call("HDEL", prefix .. ":holders", group)
    clear_head_state(shard, { group })
    release_slot(shard, group, 0)
    return
  end
  if type(element) == "table" then
    redis.call("HSET", prefix .. ":errors", group, "WRONGKEY " .. prefix .. ":q:" .. group .. " is no list")
  end
  local left_ms = redis.call("PTTL", prefix .. ":lock:" .. group)
  redis.call("ZADD", prefix .. ":ready:" .. tier, "XX",
    format_int(shard.now_ms + 1 + (left_ms >= 0 and left_ms or 1000)), group)
end

--@define correct_clock_jump
-- correct_clock_jump: let groups go on that the server's clock keeps waiting because it has gone back, by a correction or
-- a failover. Claims call this while the last fencing token is ahead of the clock by more than their visibility
-- timeout. Groups that were due before, or ten minutes later, are due now; leases end when they would have.
-- `clock` notes the jump as "<µs: the clock as last seen> <ms: how far it went back> <tier> <from> <upto>", the
-- last three saying which scores are still to be looked at: none once `upto` is 0. So this is done once per
-- jump, a thousand groups per call, and a second jump is noticed. The key expires when the clock has caught up.
-- Invariants: a paused group stays; a head with `hold` keeps its moment.
--@include format_int
--@include format_score
--@include apply_hold
--@include try_read
local SHORT_BACKOFF_MS = 600000
local MAX_LOOKED_AT = 1000

-- Returns whether the group is due or leased for a shorter time now.
local function let_one_go(shard, ready, group, moment, back_ms)
  local lock = shard.prefix .. ":lock:" .. group
  local left_ms = redis.call("PTTL", lock)
  if left_ms < 0 then
    local due = apply_hold(shard, group, format_score(moment))
    redis.call("ZADD", ready, "XX", due, group)
    return tonumber(due) <= shard.now
  end
  left_ms = left_ms - back_ms
  if left_ms <= 0 then return false end -- it was taken or renewed since the jump
  redis.call("PEXPIRE", lock, format_int(left_ms))
  redis.call("ZADD", ready, "XX", format_int(shard.now_ms + left_ms), group)
  return true
end

-- Goes on where the last call ended. Returns the tier and score to go on from, and the last score; 0 at the end.
local function go_through(shard, visibility_ms, back_ms, tier, from, upto)
  local left = MAX_LOOKED_AT
  while true do
    from = math.max(from, shard.now_ms + visibility_ms)
    local ready, has_moved = shard.prefix .. ":ready:" .. format_int(tier), false
    local found = redis.call("ZRANGE", ready, format_int(from), format_int(upto), "BYSCORE", "LIMIT", 0, left, "WITHSCORES")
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

local function correct_clock_jump(shard, visibility_ms, last_token)
  local key = shard.prefix .. ":clock"
  local seen_us, back_ms, tier, from, upto =
    string.match(try_read("GET", key) or "", "^(%d+) (%d+) ([0-4]) (%d+) (%d+)$")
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
    "PX", format_int(math.ceil((last_token - shard.now_us) / 1000)))
end
