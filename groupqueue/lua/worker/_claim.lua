-- Select due groups and lease their messages to a worker.
--
-- Each tier (priority level) has a ready set, `ready:<tier>`, in which a group's score is the time when it is due. A
-- lease is a `lock:<group>` that holds a fencing token. The group's score is then the lease's deadline, so the group is
-- due again if its worker dies. An element is a stored message: a header with its id and times, and then its payload.
--
-- A subgroup holds one started message of a concurrent group, its parent. To run, it needs one of the parent's slots,
-- whose number is the parent's width; see common/_concurrency.lua.
-- `shard.flags` lists the uncommon features that the queue is using, such as "rates" or "stopped"; see set_flag.

-- The fields of a lease's row, which core/calls/worker/lease_rows.py decodes.
--@const LEASE_GROUP 1
--@const LEASE_TOKEN 2
--@const LEASE_DELIVERIES 3
-- "<failures> <time of the first> <outages> <time of the first> <1 if interrupted> <ms waited for turns>", without
-- trailing zeros. The last is at least 1 if the lease has used a turn; see worker/_slow_retries.lua.
--@const LEASE_FAILURES 4
--@const LEASE_TIER 5
--@const LEASE_ELEMENT 6
-- From here on, a row has the other elements of its batch, one of the two marks below, or nothing.
--@const LEASE_REST 7
-- The head must be delivered alone; see extend_batch.
--@const LEASE_MARK_ISOLATED ""
-- The head is its group's only message, so the worker needn't call `extend`.
--@const LEASE_MARK_LAST 0

--@define claim
-- Lease the heads of due groups to a worker. `request` has these fields:
--   worker         the worker id
--   visibility_ms  the lease duration
--   max_groups     the maximum number of groups to claim
--   free_threads   how many groups the worker can start immediately. Beyond that, it leaves half of the due
--                  groups if another worker may be waiting; nil disables sharing
--   batch          the maximum number of messages per lease
--   mark_last      whether to use LEASE_MARK_LAST
--   min_tier       the lowest tier to claim from
--   preferred      how many of the first claims go to urgent groups; the rest go to the longest-waiting
--                  groups
--   threshold      urgent groups are the longest-waiting ones in this tier or above; -1 means the highest
--                  tier with a due group
--   queue_rate     the queue's default rate limit: "<interval in µs> <burst>" or ""
--   group_rate     the default rate limit per group, in the same format
--   is_isolated    whether to claim quarantined messages instead of due groups
--   turns          how many retries of slow failures may be claimed, or nil to ignore their lines
--   places         an optional table that receives, for each lease, the score that its group had
-- Return the leases, each {group, token, deliveries, failures, tier, element, …} (see extend_batch), and the
-- ms until the next group is due: 0 if a group is due now, WAIT_INDEFINITELY if there is none.
-- Claiming adds these fields to `request`:
--   lock_ttl_ms     visibility_ms as a string
--   needs_checks    whether flags or rates may restrict a group; see get_lease_limit
--   counts_in_bulk  whether store_leases counts the deliveries, instead of lease_group
--   has_queue_rate  whether the whole queue has a rate limit
--   retries         see open_retry_lines; nil unless a head has failed slowly
-- The steps of a claim share these fields of `shard`:
--   token               the last fencing token that was issued
--   leased              how many messages have been leased
--   lease_budget        how many more messages may be leased
--   lease_budget_bytes  the same in bytes
--   drop_budget         how many more messages may be dropped as expired, or dead-lettered
-- Cost: O(log N + max_groups) per tier. Claiming stops after about 4 MB of messages.
-- Invariants: lock and score change together.
--@include format_int
--@include format_score
--@include increment
--@include increment_stat
--@include make_picker
--@lazy make_suspect_picker
--@include review_leases
--@include get_fair_share
--@lazy handle_damaged_group
--@include is_expired
--@lazy drop_expired
--@lazy extend_batch
--@include has_flag
--@lazy get_rate
--@lazy get_allowance
--@lazy consume_rate
--@lazy get_lease_limit
--@lazy start_next
--@lazy correct_clock_jump
--@lazy read_failures
--@lazy open_retry_lines
--@lazy lease_retry

-- Increment the delivery count of a lease's head, and fill in the row's deliveries and failures.
local function count_delivery(shard, row)
  row[LEASE_DELIVERIES] = increment(shard.prefix .. ":attempts", row[LEASE_GROUP], "1")
  if row[LEASE_DELIVERIES] > 1 then row[LEASE_FAILURES] = read_failures(shard, row[LEASE_GROUP]) end
end

-- Like count_delivery for each row, but with two commands for all first deliveries.
local function count_deliveries(shard, rows)
  local attempts = shard.prefix .. ":attempts"
  local groups = {}
  for index, row in ipairs(rows) do groups[index] = row[LEASE_GROUP] end
  local first_deliveries = {} -- {group, "1", …} for HSET.
  for index, earlier_deliveries in ipairs(redis.call("HMGET", attempts, unpack(groups))) do
    if earlier_deliveries then
      count_delivery(shard, rows[index])
    else
      first_deliveries[#first_deliveries + 1] = groups[index]
      first_deliveries[#first_deliveries + 1] = "1"
    end
  end
  if #first_deliveries > 0 then redis.call("HSET", attempts, unpack(first_deliveries)) end
end

-- Lock a group and return the row of its lease, as for a first delivery. Return nil if the group is damaged or its
-- head has expired. The group has then been requeued or removed, and drop_expired has deleted the new lock.
local function lock_head(shard, request, group, tier)
  local element = redis.pcall("LINDEX", shard.prefix .. ":q:" .. group, "0")
  local token = format_int(shard.token + 1)
  local is_locked = false
  if type(element) == "string" then -- Otherwise, the list is missing or has the wrong type.
    is_locked = redis.call("SET", shard.prefix .. ":lock:" .. group, token, "PX", request.lock_ttl_ms, "NX")
  end
  if not is_locked then
    handle_damaged_group(shard, group, tier, element)
    return nil
  end
  if is_expired(shard, element) then
    drop_expired(shard, group, tier)
    return nil
  end
  shard.token = shard.token + 1
  shard.lease_budget_bytes = shard.lease_budget_bytes - #element
  local deliveries = 1
  local failures = "0"
  return { group, token, deliveries, failures, tier, element }
end

-- Lease a due group or, if it is concurrent, start and lease its next subgroup. Return the row and whether the group
-- is concurrent, or nil if nothing can be leased now.
local function lease_group(shard, request, group, tier)
  local limit = request.batch
  local rate, width
  if request.needs_checks then
    -- If the limit is 0, this has also requeued the group. Only a concurrent group has a width.
    limit, rate, width = get_lease_limit(shard, request, group, tier)
    if limit == 0 then return nil end
  end
  local is_concurrent = width ~= nil
  if is_concurrent then
    group = start_next(shard, group, tier, width) -- Moves the head to a new subgroup, if a slot is free.
    if not group then return nil end
  end
  local row = lock_head(shard, request, group, tier)
  if not row then return nil end
  if not request.counts_in_bulk then count_delivery(shard, row) end

  local count = 1
  local has_room = limit > 1 and shard.lease_budget > 1
  if has_room and not is_concurrent then -- A subgroup has only one message.
    local appended = extend_batch(shard, request, row, math.min(limit, shard.lease_budget)) -- Appends to `row`.
    count = count + appended
  end
  shard.lease_budget = shard.lease_budget - count
  shard.leased = shard.leased + count
  if rate then consume_rate(shard, rate, count) end

  if request.mark_last and redis.call("LLEN", shard.prefix .. ":q:" .. group) == 1 then
    -- If a crash has left a batch record, the worker must call `extend` to learn that the head is isolated.
    if redis.call("EXISTS", shard.prefix .. ":batch:" .. group) == 0 then row[LEASE_REST] = LEASE_MARK_LAST end
  end
  return row, is_concurrent
end

-- Store the deadlines and the holder of new leases, and their delivery counts if lease_group hasn't stored them.
local function store_leases(shard, request, rows)
  if request.counts_in_bulk then count_deliveries(shard, rows) end
  local deadline = format_int(shard.now_ms + request.visibility_ms)
  local members_by_tier = {} -- {deadline, group, …} for ZADD.
  local holders = {} -- {group, worker, …} for HSET.
  for index = 1, #rows do
    local group = rows[index][LEASE_GROUP]
    local tier = rows[index][LEASE_TIER]
    local members = members_by_tier[tier] or {}
    members_by_tier[tier] = members
    members[#members + 1] = deadline
    members[#members + 1] = group
    holders[#holders + 1] = group
    holders[#holders + 1] = request.worker
  end
  for tier, members in pairs(members_by_tier) do
    redis.call("ZADD", shard.prefix .. ":ready:" .. tier, unpack(members))
  end
  redis.call("HSET", shard.prefix .. ":holders", unpack(holders))
end

-- Make one pass over the ready sets, and append the new rows to `leases`. Return the ms until the next group is due,
-- and whether another pass may find more, because a group was skipped or is concurrent.
local function claim_once(shard, request, leases, is_first_pass)
  local pick, get_wait_ms, count_due
  if request.is_isolated then
    pick, get_wait_ms = make_suspect_picker(shard, request)
  else
    pick, get_wait_ms, count_due = make_picker(shard, request)
    local is_prefetching = request.free_threads and request.free_threads < request.max_groups
    if is_first_pass and is_prefetching then request.max_groups = get_fair_share(shard, request, count_due()) end
  end
  local retries = request.retries
  if retries and retries.budget <= 0 then return 0, false end -- The picker may lack the groups behind the retries.
  -- Counting deliveries in bulk takes two commands, so it only pays for three or more groups. It also happens after
  -- the loop, which is too late for concurrent groups, turns, and batches, which only a first delivery may have.
  request.counts_in_bulk = request.max_groups > 2 and request.batch == 1 and not request.needs_checks and not retries

  local new_rows = {}
  local may_find_more = false
  while #leases < request.max_groups and shard.lease_budget > 0 and shard.lease_budget_bytes > 0 do
    local prefers_urgent = #leases < request.preferred
    local group, tier, score = pick(prefers_urgent)
    if not group then break end
    local row, is_concurrent
    if retries and retries.offered[group] then
      row = lease_retry(shard, request, group, tier, lease_group)
      score = format_score(shard.now) -- If the lease is given back, its wait mustn't count twice.
    else
      row, is_concurrent = lease_group(shard, request, group, tier)
    end
    if row then
      leases[#leases + 1] = row
      new_rows[#new_rows + 1] = row
      -- Starting a subgroup requeues its parent at `now`. If the subgroup is given back, it must precede the parent.
      if is_concurrent and tonumber(score) >= shard.now then score = format_score(shard.now - ONE_MICROSECOND) end
      if request.places then request.places[#leases] = score end
    end
    if not row or is_concurrent then may_find_more = true end
  end
  if #new_rows > 0 then store_leases(shard, request, new_rows) end
  return get_wait_ms(), may_find_more
end

-- Set `shard.token` so that the next token is the current time in µs, or the last token plus one if that is higher.
-- If the last token, which `fence` stores, shows that the clock has jumped backwards, also reschedule the groups.
local function load_token(shard, request)
  local MAX_TOKEN = 9000000000000000 -- The year 2255; still exact as a double.
  local last_token = tonumber(shard.size.fence or "0") or 0
  if last_token > MAX_TOKEN then last_token = 0 end -- Manually edited and too large to increment.
  local has_clock_jumped_back = last_token > shard.now_us + request.visibility_ms * 1000
  if has_clock_jumped_back and request.max_groups > 0 then
    correct_clock_jump(shard, request.visibility_ms, last_token)
  end
  shard.token = math.max(last_token, shard.now_us - 1)
end

local function claim(shard, request)
  -- There can be any number of expired messages, and each pass starts one message per concurrent group. Work
  -- beyond these limits stays due and is picked up by the next fetch.
  local MAX_PASSES = 10
  local MAX_DROPPED = 1000
  local MAX_MESSAGES = 10000
  local MAX_BYTES = 4194304

  local leases = {}
  if has_flag(shard, "stopped") then return leases, WAIT_INDEFINITELY end
  if request.turns and shard.size.errors > 0 then request.retries = open_retry_lines(shard, request.turns) end
  shard.drop_budget = MAX_DROPPED
  shard.lease_budget = MAX_MESSAGES
  shard.lease_budget_bytes = MAX_BYTES
  shard.leased = 0
  request.lock_ttl_ms = format_int(request.visibility_ms)
  -- Most queues have neither flags nor rates, and skip the checks for them.
  request.needs_checks = shard.flags ~= "" or request.group_rate ~= ""

  -- The queue's rate, which is the default or a flagged override, limits the number of messages.
  local may_have_queue_rate = shard.flags ~= "" or request.queue_rate ~= ""
  local queue_rate = may_have_queue_rate and get_rate(shard, WHOLE_QUEUE, request.queue_rate)
  if queue_rate then
    local allowed, rate_wait_ms = get_allowance(shard, queue_rate)
    if allowed == 0 then return leases, rate_wait_ms end
    shard.lease_budget = allowed
    request.has_queue_rate = true
  end
  load_token(shard, request)

  local wait_ms, may_find_more
  for pass = 1, MAX_PASSES do
    wait_ms, may_find_more = claim_once(shard, request, leases, pass == 1)
    local has_reached_limit = #leases == request.max_groups or shard.drop_budget <= 0
    if has_reached_limit or not may_find_more then break end
  end
  if may_find_more then wait_ms = 0 end -- The next fetch continues at once.

  if #leases > 0 then
    -- Correct the rows of interrupted and quarantined messages; see worker/_blame.lua. Only workers need this, and
    -- they always ask for places.
    if request.places then review_leases(shard, leases) end
    redis.call("SET", shard.prefix .. ":fence", format_int(shard.token))
    increment_stat(shard, "delivered", shard.leased)
    if queue_rate then consume_rate(shard, queue_rate, shard.leased) end
  end

  -- If groups are due but the queue's rate is used up, the worker must wait for the rate.
  local is_rate_used_up = queue_rate and shard.lease_budget == 0
  if is_rate_used_up and wait_ms == 0 then
    local _, rate_wait_ms = get_allowance(shard, queue_rate)
    return leases, rate_wait_ms
  end
  return leases, wait_ms
end

--@define make_picker
-- Read the first max_groups + 1 entries of each ready set and return three functions:
--   pick         returns the next due group, its tier and its score, optionally preferring urgent groups
--   get_wait_ms  returns the time until an unpicked group is due: 0 for now, WAIT_INDEFINITELY if there is none
--   count_due    returns how many of the entries are due
--@include format_int
--@lazy read_candidates_with_retries
local TIER_NAMES = { [0] = "0", "1", "2", "3", "4" }

local function make_picker(shard, request)
  local candidates = {} -- For each tier that has groups: {group, score, …}, earliest first.
  local offsets = {} -- For each of those tiers: the index of the first group that hasn't been picked.
  local last_rank = format_int(request.max_groups)
  for tier = request.min_tier, 4 do
    local ready = "ready:" .. TIER_NAMES[tier]
    if shard.size[ready] > 0 then
      if request.retries then
        candidates[tier] = read_candidates_with_retries(shard, request, TIER_NAMES[tier])
      else
        candidates[tier] = redis.call("ZRANGE", shard.prefix .. ":" .. ready, "0", last_rank, "WITHSCORES")
      end
      offsets[tier] = 1
    end
  end

  -- Return the tier with the longest-waiting group or, with `prefer_highest`, the highest with a due group.
  local function find_due_tier(min_tier, prefer_highest)
    local best_tier, best_due_ms
    for tier = 4, min_tier, -1 do
      local entries = candidates[tier]
      local score = entries and entries[offsets[tier] + 1]
      local due_ms = score and tonumber(score)
      if due_ms and due_ms <= shard.now then
        if prefer_highest then return tier end
        if not best_tier or due_ms < best_due_ms then
          best_tier = tier
          best_due_ms = due_ms
        end
      end
    end
    return best_tier
  end

  local function pick(prefers_urgent)
    local tier
    if prefers_urgent then
      local prefer_highest = request.threshold < 0
      tier = find_due_tier(math.max(request.threshold, request.min_tier), prefer_highest)
    end
    tier = tier or find_due_tier(request.min_tier)
    if not tier then return nil end
    local offset = offsets[tier]
    offsets[tier] = offset + 2
    local group = candidates[tier][offset]
    local score = candidates[tier][offset + 1]
    return group, TIER_NAMES[tier], score
  end

  local function get_wait_ms()
    local earliest_ms = math.huge -- Also the score of a paused or halted group.
    for tier, entries in pairs(candidates) do
      local score = entries[offsets[tier] + 1]
      local due_ms = score and tonumber(score)
      if due_ms and due_ms < earliest_ms then earliest_ms = due_ms end
    end
    if earliest_ms == math.huge then return WAIT_INDEFINITELY end
    return math.max(0, math.ceil(earliest_ms - shard.now))
  end

  local function count_due()
    local count = 0
    for _, entries in pairs(candidates) do
      local score_index = #entries -- Usually all groups are due, so search from the end.
      while score_index > 0 and tonumber(entries[score_index]) > shard.now do score_index = score_index - 2 end
      count = count + score_index / 2
    end
    return count
  end

  return pick, get_wait_ms, count_due
end

--@define get_fair_share
-- Return how many groups a prefetching worker may claim. If it would take all the due groups while another worker
-- may be idle, it gets half of them, but at least enough for its free threads.
--@include try_read
local function get_fair_share(shard, request, due_count)
  if due_count > request.max_groups then return request.max_groups end
  -- Idle workers consume wake-up signals immediately, so a pending signal means that no worker is idle.
  local may_have_idle_worker = try_read("LLEN", shard.prefix .. ":wake") == 0
  if not may_have_idle_worker then return request.max_groups end
  return math.max(request.free_threads, math.floor(due_count / 2))
end

--@define is_lower_tier_due
-- Return whether a group is due in a tier below `min_tier`.
local function is_lower_tier_due(shard, min_tier)
  for tier = 0, min_tier - 1 do
    local ready = "ready:" .. tier
    if shard.size[ready] > 0 then
      local first_score = redis.call("ZRANGE", shard.prefix .. ":" .. ready, "0", "0", "WITHSCORES")[2]
      if first_score and tonumber(first_score) <= shard.now then return true end
    end
  end
  return false
end

--@define is_fetch_abandoned
-- Return whether a fetch arrived after its worker timed out and recovered its leases. The worker would never
-- learn about new leases from such a fetch. `recover` stores the last abandoned fetch's number in `turn:<worker>`.
--@include read
local function is_fetch_abandoned(shard, worker, number)
  if number == "0" then return false end -- The caller doesn't number its fetches.
  local last_abandoned = read("GET", shard.prefix .. ":turn:" .. worker)
  if not last_abandoned then return false end
  return tonumber(number) <= (tonumber(last_abandoned) or 0)
end
