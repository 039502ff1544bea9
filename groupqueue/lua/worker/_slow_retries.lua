-- Make the retries of slow failures wait for a turn, so that they can't take all of the workers' threads.
--
-- Workers say which failures were slow, and how many turns each fetch offers; see worker/dispatch/retry_share.py. When
-- such a retry is due, a claim parks its group and adds it to a line, which clears the way for the groups behind it.
--   slow            group → its record, from its head's first slow failure on. A quick failure doesn't end it, because
--                   an overloaded service refuses some calls and leaves others hanging
--   retries:<line>  group → its rank; see join_line
--   retried:<line>  the time until which other work goes first, because a retry from that line has failed slowly
-- Each tier has a line, "<tier>". Each concurrent group has another, "/<group>", for the retries that lack a slot.
--
-- These keys are only an index. An entry is valid while its group has the score with which it was parked, so any other
-- script can take the group out of the line by rescheduling it. That score is at most a minute away, so the retry also
-- runs if the keys are lost, or if only workers of an earlier release remain.
--
-- A record is "<id> <first_ms> <waited_ms> <since_ms> <parked_ms>":
--   id         the head
--   first_ms   the time of its first slow failure
--   waited_ms  how long it has waited for its earlier turns
--   since_ms   when its current wait began or its last one ended, or 0
--   parked_ms  the group's score during its current wait, or 0

--@const SLOW_TTL_SECONDS "86400"
-- As many as a fetch can claim. Workers offer this once the retries have stopped failing.
--@const UNLIMITED_TURNS 400
--@const MAX_SLOT_REST_MS 10000

--@define read_slow_record
-- Return the record of a group's head, or nil.
--@include try_read
local function read_slow_record(shard, group)
  local stored = try_read("HMGET", shard.prefix .. ":slow", group) or {}
  local id, first_ms, waited_ms, since_ms, parked_ms =
    string.match(stored[1] or "", "^(%x+) (%d+) (%d+) (%d+) (%d+)$")
  if not id then return nil end
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. group, "0") or ""
  if string.sub(head, 1, ID_LENGTH) ~= id then return nil end
  return {
    id = id, first_ms = tonumber(first_ms), waited_ms = tonumber(waited_ms),
    since_ms = tonumber(since_ms), parked_ms = tonumber(parked_ms),
    expires_ms = tonumber(string.sub(head, EXPIRES_START, HEADER_LENGTH)) or 0,
  }
end

--@define write_slow_record
--@include format_int
local function write_slow_record(shard, group, record)
  local fields = { record.id, format_int(record.first_ms), format_int(record.waited_ms),
    format_int(record.since_ms), format_int(record.parked_ms) }
  redis.pcall("HSET", shard.prefix .. ":slow", group, table.concat(fields, " "))
  redis.call("EXPIRE", shard.prefix .. ":slow", SLOW_TTL_SECONDS)
end

--@define read_waiting_retry
-- Return a group's record if the group is waiting in a line, or nil.
--@include read_slow_record
local function read_waiting_retry(shard, group, tier)
  local record = read_slow_record(shard, group)
  if not record or record.parked_ms == 0 then return nil end
  local score = redis.call("ZSCORE", shard.prefix .. ":ready:" .. tier, group)
  if tonumber(score or "") ~= record.parked_ms then return nil end
  return record
end

--@define forget_slow_failure
-- Let a group's next attempt start without a turn.
local function forget_slow_failure(shard, group)
  redis.pcall("HDEL", shard.prefix .. ":slow", group)
end

--@define record_slow_failure
-- Make the further attempts of a settlement's head wait for a turn.
--@include format_score
--@include get_parent_group
--@include read_slow_record
--@include write_slow_record
--@include try_read
local HANG_MS = 1000

-- Return how long a concurrent group's retries rest after one has failed. This mirrors the rest of a single thread in
-- retry_share.py. After a hang, each retry that waits for a slot is assumed to have wasted as much time.
local function get_slot_rest_ms(shard, parent, record)
  local attempt_ms = math.max(0, shard.now_ms - record.since_ms)
  if attempt_ms < HANG_MS then return attempt_ms end
  local waiting = try_read("ZCARD", shard.prefix .. ":retries:/" .. parent) or 0
  return math.min((1 + waiting) * attempt_ms, MAX_SLOT_REST_MS)
end

local function record_slow_failure(shard, settlement)
  local group = settlement.group
  local record = read_slow_record(shard, group)
  if record then -- This attempt was such a retry itself.
    redis.call("SET", shard.prefix .. ":retried:" .. settlement.tier, format_score(shard.now), "EX", SLOW_TTL_SECONDS)
    local parent = get_parent_group(group)
    if parent then
      local rest_end = format_score(shard.now + get_slot_rest_ms(shard, parent, record))
      redis.call("SET", shard.prefix .. ":retried:/" .. parent, rest_end, "EX", SLOW_TTL_SECONDS)
    end
  else
    local id = string.sub(redis.call("LINDEX", settlement.list, "0") or "", 1, ID_LENGTH)
    record = { id = id, first_ms = shard.now_ms, waited_ms = 0, since_ms = 0, parked_ms = 0 }
  end
  write_slow_record(shard, group, record)
end

--@define get_retried_ms
-- Return the time until which other work goes before a line's retries, or 0.
--@include try_read
local function get_retried_ms(shard, line)
  return tonumber(try_read("GET", shard.prefix .. ":retried:" .. line) or "") or 0
end

--@define join_line
-- Add a parked group to a line. Its rank is its due time, plus the time for which it had been failing by then. A call
-- that has just failed once thus passes the backlog of a service that is down. A rank is fixed, so nothing starves.
--@include format_int
local LINE_TTL_SECONDS = "600" -- Groups join again whenever they are parked.

local function join_line(shard, line, group, record)
  local key = shard.prefix .. ":retries:" .. line
  local failing_ms = math.max(0, record.since_ms - record.first_ms)
  redis.pcall("ZADD", key, format_int(record.since_ms + failing_ms), group)
  redis.call("EXPIRE", key, LINE_TTL_SECONDS)
end

--@define open_retry_lines
-- Return the state that the steps of a claim share, or nil if no head has failed slowly:
--   turns         how many more retries may be claimed
--   is_unlimited  whether the caller accepts any number of them
--   budget        how many more entries may be moved or deleted. At 0, the claim ends, and the next one continues
--   offered       group → record, for the retries among the picker's candidates
--@include try_read
local MAX_MOVED = 500

local function open_retry_lines(shard, turns)
  if (try_read("HLEN", shard.prefix .. ":slow") or 0) == 0 then return nil end
  return { turns = turns, is_unlimited = turns >= UNLIMITED_TURNS, budget = MAX_MOVED, offered = {} }
end

--@define count_waiting_retries
-- Count the entries in the lines of `min_tier` and above. Some may be stale.
--@include try_read
local function count_waiting_retries(shard, min_tier)
  local count = 0
  for tier = min_tier, 4 do
    local has_groups = shard.size["ready:" .. tier] > 0
    if has_groups then count = count + (try_read("ZCARD", shard.prefix .. ":retries:" .. tier) or 0) end
  end
  return count
end

--@define park_slow_retries
-- Move the retries at the front of a ready set to their line. Return the first `count` entries that remain, as
-- {group, score, …}.
--@include format_int
--@include read_slow_record
--@include write_slow_record
--@include forget_slow_failure
--@include join_line
-- Parked groups fall due together at multiples of this, so that they don't each wake a worker.
local PARKING_PERIOD_MS = 30000

-- Return whether a due group had to be parked.
local function park_slow_retry(shard, group, tier, due_ms)
  local record = read_slow_record(shard, group)
  local has_expired = record and record.expires_ms > 0 and record.expires_ms <= shard.now_ms
  if not record or has_expired then -- A cancelled task counts as expired too. The claim drops it.
    forget_slow_failure(shard, group)
    return false
  end
  if redis.call("EXISTS", shard.prefix .. ":lock:" .. group) == 1 then return false end -- See handle_damaged_group.

  local is_new_wait = record.parked_ms == 0 or record.parked_ms ~= due_ms
  -- A group that was put at the front of its tier can be due before its last wait ended.
  if is_new_wait then record.since_ms = math.floor(math.max(due_ms, record.first_ms, record.since_ms)) end
  record.since_ms = math.min(record.since_ms, shard.now_ms) -- The clock may have moved backwards.
  record.parked_ms = (math.floor(shard.now_ms / PARKING_PERIOD_MS) + 2) * PARKING_PERIOD_MS
  if record.expires_ms > 0 then record.parked_ms = math.min(record.parked_ms, record.expires_ms) end
  write_slow_record(shard, group, record)
  redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_int(record.parked_ms), group)
  redis.call("HDEL", shard.prefix .. ":holders", group) -- Left by an expired lease.
  join_line(shard, tier, group, record)
  return true
end

local function park_slow_retries(shard, retries, tier, count)
  local remaining = {}
  while #remaining < 2 * count and retries.budget > 0 do
    local entries = redis.call("ZRANGE", shard.prefix .. ":ready:" .. tier, format_int(#remaining / 2),
      format_int(count - 1), "WITHSCORES")
    if #entries == 0 then break end
    local groups = {}
    for index = 1, #entries, 2 do groups[#groups + 1] = entries[index] end
    for index, has_record in ipairs(redis.call("HMGET", shard.prefix .. ":slow", unpack(groups))) do
      local group, score = groups[index], entries[2 * index]
      local is_due_retry = has_record and tonumber(score) <= shard.now
      if is_due_retry and park_slow_retry(shard, group, tier, tonumber(score)) then
        retries.budget = retries.budget - 1
      else
        remaining[#remaining + 1] = group
        remaining[#remaining + 1] = score
      end
    end
  end
  return remaining
end

--@define has_slot_for_retry
-- Return whether a retry may take a slot of its concurrent group. Retries leave half of the slots to other messages.
-- A single slot or a rate limit can't be divided, so it's left to them for a while after each retry that fails.
--@include try_read
--@include get_rate
--@include get_width
--@include get_subgroups
--@include get_retried_ms
local REST_INTERVALS = 2 -- A rate limit extends the rest, so that it allows another message meanwhile.

local function has_slot_for_retry(shard, request, subgroup, parent)
  local width = get_width(shard, parent) or 1
  local in_flight = get_subgroups(shard, parent, SLOT_IN_FLIGHT)
  for _, other in ipairs(in_flight) do
    if other == subgroup then return true end -- It has kept its slot; see acquire_slot.
  end
  if #in_flight >= width or redis.call("HEXISTS", shard.prefix .. ":paused", parent) == 1 then return false end
  if request.retries.is_unlimited then return true end
  local rate = get_rate(shard, parent, request.group_rate)
  if width == 1 or rate then
    local left_ms = get_retried_ms(shard, "/" .. parent) - shard.now
    local extension_ms = rate and REST_INTERVALS * rate.interval_us / 1000 or 0
    local has_clock_jumped_back = left_ms > MAX_SLOT_REST_MS + 1 -- The stored time is rounded.
    local is_resting = left_ms + extension_ms > 0 and not has_clock_jumped_back
    local has_other_messages = (try_read("LLEN", shard.prefix .. ":q:" .. parent) or 0) > 0
    if is_resting and has_other_messages then return false end
  end
  if #in_flight == 0 then return true end
  local retrying = 0
  for _, has_record in ipairs(redis.call("HMGET", shard.prefix .. ":slow", unpack(in_flight))) do
    if has_record then retrying = retrying + 1 end
  end
  return retrying < math.floor(width / 2)
end

--@define offer_slot_to_retries
-- Return the first retries that lacked a slot of a concurrent group to their tier's line.
--@include try_read
--@include get_tier
--@include read_waiting_retry
--@include join_line
local RETRIES_PER_SLOT = 2 -- More than one, so that they spread over all slots when their service returns.
local MAX_STALE_ENTRIES = 100

local function offer_slot_to_retries(shard, parent)
  local key = shard.prefix .. ":retries:/" .. parent
  local returned = 0
  for _ = 1, math.min(try_read("ZCARD", key) or 0, MAX_STALE_ENTRIES) do
    local subgroup = redis.call("ZRANGE", key, "0", "0")[1]
    redis.call("ZREM", key, subgroup)
    local tier = get_tier(shard, subgroup)
    local record = read_waiting_retry(shard, subgroup, tier)
    if record then
      join_line(shard, tier, subgroup, record)
      returned = returned + 1
      if returned == RETRIES_PER_SLOT then return end
    end
  end
end

--@define read_candidates_with_retries
-- Return the picker's candidates in a tier, as {group, score, …}. They include a retry for each turn.
--@include format_int
--@include format_score
--@include try_read
--@include get_parent_group
--@include park_slow_retries
--@include read_waiting_retry
--@include has_slot_for_retry
--@include get_retried_ms
--@include join_line

-- Return the first `count` groups of a tier's line that can start, and remove the other entries on the way.
local function read_line(shard, request, tier, count)
  local retries = request.retries
  local key = shard.prefix .. ":retries:" .. tier
  local groups = {}
  if count == 0 or not try_read("ZCARD", key) then return groups end
  while #groups < count and retries.budget > 0 do
    local group = redis.call("ZRANGE", key, format_int(#groups), format_int(#groups))[1]
    if not group then break end
    local record = read_waiting_retry(shard, group, tier)
    local parent = get_parent_group(group)
    local lacks_slot = record and parent and not has_slot_for_retry(shard, request, group, parent)
    if lacks_slot then join_line(shard, "/" .. parent, group, record) end
    if lacks_slot or not record then
      redis.call("ZREM", key, group)
      retries.budget = retries.budget - 1
    else
      groups[#groups + 1] = group
      retries.offered[group] = record
    end
  end
  return groups
end

local function read_candidates_with_retries(shard, request, tier)
  local retries = request.retries
  local count = request.max_groups + 1
  local candidates = park_slow_retries(shard, retries, tier, count)
  -- A rate limit is scarcer than threads, so each retry that fails sends the line behind the groups that are due.
  local earliest_ms = request.has_queue_rate and get_retried_ms(shard, tier) or 0
  local index = 1
  for _, group in ipairs(read_line(shard, request, tier, math.min(retries.turns, count))) do
    local due_ms = math.min(math.max(retries.offered[group].since_ms, earliest_ms), shard.now_ms)
    while candidates[index] and tonumber(candidates[index + 1]) < due_ms do index = index + 2 end
    table.insert(candidates, index, group)
    table.insert(candidates, index + 1, format_score(due_ms))
    index = index + 2
  end
  return candidates
end

--@define lease_retry
-- Lease a retry that the picker has chosen, by calling `lease`. Return the row, or nil if the retry can't start.
--@include format_int
--@include get_parent_group
--@include has_slot_for_retry
--@include write_slow_record
local function lease_retry(shard, request, group, tier, lease)
  local retries = request.retries
  local record = retries.offered[group]
  local parent = get_parent_group(group)
  -- Earlier picks may have taken the last turn or slot.
  if retries.turns == 0 or (parent and not has_slot_for_retry(shard, request, group, parent)) then return nil end

  retries.offered[group] = nil
  redis.call("ZREM", shard.prefix .. ":retries:" .. tier, group)
  record.waited_ms = record.waited_ms + math.max(0, shard.now_ms - record.since_ms)
  record.since_ms = shard.now_ms
  record.parked_ms = 0
  write_slow_record(shard, group, record)
  local row = lease(shard, request, group, tier)
  if not row then return nil end
  retries.turns = retries.turns - 1
  local first_four = string.match(row[LEASE_FAILURES] .. " 0 0 0", "^%d+ %d+ %d+ %d+")
  row[LEASE_FAILURES] = first_four .. " 0 " .. format_int(math.max(1, record.waited_ms))
  return row
end
