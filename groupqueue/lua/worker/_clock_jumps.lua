-- Reschedule groups after the server clock has jumped backwards, through an adjustment or a failover.
--
-- After a jump of an hour, for example, every group and lease would wait an hour too long. Claims therefore scan the
-- ready sets, 1,000 groups per call. Groups that were due up to ten minutes after the jump become due now, and leases
-- keep their original duration.
--
-- `clock` stores the state of the scan until the clock has caught up, so that each jump is corrected once:
--   seen_us    the time of the last call, which reveals a second jump
--   jump_ms    the size of the jump
--   tier       the tier that is being scanned, from 4 down to 0
--   min_score  where the scan of that tier continues
--   max_score  the highest score to correct, or 0 once the scan is complete

--@define correct_clock_jump
-- Start or continue a correction. Call this while the last fencing token is more than one visibility timeout ahead of
-- the clock.
-- Invariants: paused groups are unchanged, and a head that was published with `hold` keeps its due time.
--@include format_int
--@include format_score
--@include apply_hold
--@include try_read
local SHORT_BACKOFF_MS = 600000
local MAX_CORRECTED = 1000

-- Make a group due at `due_ms` or, if it is leased, take the jump off its lock's TTL, which the jump has lengthened.
-- Return whether the group became due or its lease was shortened.
local function correct_group(shard, ready, group, due_ms, jump_ms)
  local lock = shard.prefix .. ":lock:" .. group
  local ttl_ms = redis.call("PTTL", lock)
  if ttl_ms < 0 then -- Not leased.
    local due = apply_hold(shard, group, format_score(due_ms))
    redis.call("ZADD", ready, "XX", due, group)
    return tonumber(due) <= shard.now
  end
  ttl_ms = ttl_ms - jump_ms
  if ttl_ms <= 0 then return false end -- Claimed or renewed after the jump.
  redis.call("PEXPIRE", lock, format_int(ttl_ms))
  redis.call("ZADD", ready, "XX", format_int(shard.now_ms + ttl_ms), group)
  return true
end

-- Correct a page of a ready set, given as {group, score, …}. Return whether any group has moved.
local function correct_page(shard, ready, entries, jump_ms)
  local has_moved = false
  for index = 1, #entries, 2 do
    local group = entries[index]
    -- A group that was already due keeps its waiting time.
    local shifted_ms = tonumber(entries[index + 1]) - jump_ms
    -- The other groups become due just before now, 1 µs apart, which keeps their order.
    local lead_us = (#entries - index) / 2
    local due_ms = math.min(shifted_ms, shard.now - lead_us / 1000)
    local is_corrected = correct_group(shard, ready, group, due_ms, jump_ms)
    if is_corrected then has_moved = true end
  end
  return has_moved
end

-- Correct up to MAX_CORRECTED groups, and advance `scan`.
local function correct_ready_sets(shard, visibility_ms, scan)
  local budget = MAX_CORRECTED
  for tier = scan.tier, 0, -1 do
    scan.tier = tier
    local ready = shard.prefix .. ":ready:" .. format_int(tier)
    local min_score = math.max(scan.min_score, shard.now_ms + visibility_ms) -- Earlier groups are due soon anyway.
    local entries = redis.call("ZRANGE", ready, format_int(min_score), format_int(scan.max_score), "BYSCORE",
      "LIMIT", 0, budget, "WITHSCORES")
    local has_moved = correct_page(shard, ready, entries, scan.jump_ms)
    budget = budget - #entries / 2
    if budget == 0 then
      local last_score = tonumber(entries[#entries])
      scan.min_score = math.floor(last_score)
      -- If nothing has moved, the next call could read the same page again.
      if not has_moved then scan.min_score = scan.min_score + 1 end
      return
    end
    scan.min_score = 0
  end
  scan.max_score = 0 -- The scan is complete.
end

local function read_clock_scan(key, last_token)
  local seen_us, jump_ms, tier, min_score, max_score =
    string.match(try_read("GET", key) or "", "^(%d+) (%d+) ([0-4]) (%d+) (%d+)$")
  return {
    seen_us = tonumber(seen_us) or last_token, -- A token is the time of a claim in µs.
    jump_ms = tonumber(jump_ms) or 0,
    tier = tonumber(tier) or 0,
    min_score = tonumber(min_score) or 0,
    max_score = tonumber(max_score) or 0,
  }
end

local function correct_clock_jump(shard, visibility_ms, last_token)
  local key = shard.prefix .. ":clock"
  local scan = read_clock_scan(key, last_token)
  local is_new_jump = scan.seen_us > shard.now_us + visibility_ms * 1000
  if is_new_jump then
    -- Add 1 ms so that groups due just before the jump are due before now, in order across tiers.
    scan.jump_ms = math.ceil((scan.seen_us - shard.now_us) / 1000) + 1
    scan.tier = 4
    scan.min_score = 0
    scan.max_score = math.max(scan.max_score, math.floor(scan.seen_us / 1000) + SHORT_BACKOFF_MS)
  end
  if scan.max_score > 0 then correct_ready_sets(shard, visibility_ms, scan) end
  local state = string.format("%d %d %d %d %d", shard.now_us, scan.jump_ms, scan.tier, scan.min_score, scan.max_score)
  local catch_up_ms = math.ceil((last_token - shard.now_us) / 1000)
  redis.call("SET", key, state, "PX", format_int(catch_up_ms))
end
