-- Select due groups and lease their messages to a worker.

-- The fields of a lease's row, which core/calls/worker/lease_rows.py decodes.
--@const LEASE_GROUP 1
--@const LEASE_TOKEN 2
--@const LEASE_DELIVERIES 3
-- "<failures> <time of the first> <outages> <time of the first> <1 if interrupted>", without trailing zeros.
--@const LEASE_FAILURES 4
--@const LEASE_ELEMENT 6
--@const LEASE_REST 7

--@define claim
-- Lease the heads of due groups to a worker. `request` has these fields:
--   worker         the worker id
--   visibility_ms  the lease duration
--   max_groups     the maximum number of groups to claim
--   free_threads   how many groups the worker can start immediately. Beyond that, it leaves half of the due
--                  groups if another worker may be waiting; nil disables sharing
--   batch          the maximum number of messages per lease
--   mark_last      whether to append 0 to a lease of its group's only message, which `extend` can't change
--   min_tier       the lowest tier to claim from
--   preferred      how many of the first claims go to urgent groups; the rest go to the longest-waiting
--                  groups
--   threshold      urgent groups are the longest-waiting ones in this tier or above; -1 means the highest
--                  tier with a due group
--   queue_rate     the queue's default rate limit: "<interval in µs> <burst>" or ""
--   group_rate     the default rate limit per group, in the same format
--   is_isolated    whether to claim quarantined messages instead of due groups
--   places         an optional table that receives, for each lease, the score that its group had
-- Return the leases, each {group, token, deliveries, failures, tier, element, …} (see extend_batch), and the
-- ms until the next group is due: 0 if one is due now, -1 if there is none.
-- Cost: O(log N + max_groups) per tier. Claiming stops after about 4 MB of messages.
-- Invariants: lock and score change together.
--@include format_int
--@include format_score
--@include increment
--@include increment_stat
--@include make_picker
--@lazy make_suspect_picker
--@include review_leases
--@lazy get_fair_share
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

-- Increment the delivery count of a lease's head, and fill in the row's deliveries and failures.
local function count_delivery(shard, row)
  row[LEASE_DELIVERIES] = increment(shard.prefix .. ":attempts", row[LEASE_GROUP], "1")
  if row[LEASE_DELIVERIES] > 1 then row[LEASE_FAILURES] = read_failures(shard, row[LEASE_GROUP]) end
end

-- Like count_delivery for each row, but with two commands for all first deliveries.
local function count_deliveries(shard, rows)
  local attempts, groups, fields = shard.prefix .. ":attempts", {}, {}
  for index, row in ipairs(rows) do groups[index] = row[LEASE_GROUP] end
  for index, count in ipairs(redis.call("HMGET", attempts, unpack(groups))) do
    if count then
      count_delivery(shard, rows[index])
    else
      fields[#fields + 1], fields[#fields + 2] = groups[index], "1"
    end
  end
  if fields[1] then redis.call("HSET", attempts, unpack(fields)) end
end

-- Lease a group and return its row. Return nil if it was deferred, was damaged or had an expired head. If
-- `uncounted` is a table, the row is added to it, and the caller must count the delivery.
local function lease(shard, request, group, tier, uncounted)
  local prefix, limit, rate, width = shard.prefix, request.batch, nil, nil
  if request.needs_checks then
    limit, rate, width = get_lease_limit(shard, request, group, tier)
    if limit == 0 then return nil end
    if width then group = start_next(shard, group, tier, width) end
    if not group then return nil end
  end
  local element, token = redis.pcall("LINDEX", prefix .. ":q:" .. group, "0"), format_int(shard.token + 1)
  if type(element) ~= "string" or not redis.call("SET", prefix .. ":lock:" .. group, token,
    "PX", request.visibility, "NX") then
    handle_damaged_group(shard, group, tier, element)
    return nil
  end
  if is_expired(shard, element) then
    drop_expired(shard, group, tier)
    return nil
  end
  local row = { group, token, 1, "0", tier, element }
  if uncounted then uncounted[#uncounted + 1] = row else count_delivery(shard, row) end
  shard.token, shard.lease_budget_bytes = shard.token + 1, shard.lease_budget_bytes - #element
  limit = math.min(limit, shard.lease_budget)
  if limit > 1 and not width then extend_batch(shard, request, row, limit) end
  local count = row[LEASE_REST] == "" and 1 or #row - 5 -- "" marks an isolated head; see extend_batch.
  shard.lease_budget, shard.leased = shard.lease_budget - count, shard.leased + count
  if rate then consume_rate(shard, rate, count) end
  if request.mark_last and redis.call("LLEN", prefix .. ":q:" .. group) == 1
    and redis.call("EXISTS", prefix .. ":batch:" .. group) == 0 then
    row[LEASE_REST] = 0
  end
  return row, width
end

-- Make one pass over the ready sets. Return the ms until the next group is due, and how many groups need
-- another pass because they were skipped or are concurrent.
local function claim_once(shard, request, leases)
  local prefix, leased, holders, revisit_count = shard.prefix, {}, {}, 0
  request.visibility = format_int(request.visibility_ms)
  local deadline = format_int(shard.now_ms + request.visibility_ms)
  local pick, wait_ms, count_due
  if request.is_isolated then
    pick, wait_ms = make_suspect_picker(shard, request)
  else
    pick, wait_ms, count_due = make_picker(shard, request)
  end
  local places = request.places
  if count_due and request.free_threads and request.free_threads < request.max_groups then
    local due = count_due()
    if due <= request.max_groups then
      request.max_groups = math.max(request.free_threads, get_fair_share(shard, due) or request.max_groups)
    end
    request.free_threads = nil -- Only the first pass computes the share.
  end
  -- Batches and concurrent groups need their delivery counts at once.
  local uncounted = request.max_groups > 2 and request.batch == 1 and not request.needs_checks and {}
  while #leases < request.max_groups and shard.lease_budget > 0 and shard.lease_budget_bytes > 0 do
    local group, tier, score = pick(#leases < request.preferred)
    if not group then break end
    local row, is_concurrent = lease(shard, request, group, tier, uncounted)
    if row then
      leases[#leases + 1] = row
      if places then
        -- Starting a subgroup requeues its parent at `now`. A subgroup that returns must stay ahead of it.
        places[#leases] = is_concurrent and tonumber(score) >= shard.now and format_score(shard.now - 0.001) or score
      end
      holders[#holders + 1], holders[#holders + 2] = row[LEASE_GROUP], request.worker
      local members = leased[tier] or {}
      leased[tier] = members
      members[#members + 1], members[#members + 2] = deadline, row[LEASE_GROUP]
    end
    if not row or is_concurrent then revisit_count = revisit_count + 1 end
  end
  if uncounted and uncounted[1] then count_deliveries(shard, uncounted) end
  for tier, members in pairs(leased) do
    redis.call("ZADD", prefix .. ":ready:" .. tier, unpack(members))
  end
  if #holders > 0 then redis.call("HSET", prefix .. ":holders", unpack(holders)) end
  return wait_ms(), revisit_count
end

-- There can be any number of expired messages, and each pass starts one message per concurrent group. Work
-- beyond these limits stays due and is picked up by the next fetch.
local MAX_PASSES, MAX_DROPPED, MAX_BYTES, MAX_MESSAGES = 10, 1000, 4194304, 10000
local MAX_TOKEN = 9000000000000000 -- The year 2255; still exact as a double.

local function claim(shard, request)
  local leases, wait_ms, revisit_count = {}, -1, 0
  if has_flag(shard, "stopped") then return leases, wait_ms end
  shard.drop_budget, shard.lease_budget_bytes, shard.lease_budget, shard.leased =
    MAX_DROPPED, MAX_BYTES, MAX_MESSAGES, 0
  request.needs_checks = shard.flags ~= "" or request.group_rate ~= ""
  local rate = (shard.flags ~= "" or request.queue_rate ~= "") and get_rate(shard, "", request.queue_rate)
  if rate then
    shard.lease_budget, wait_ms = get_allowance(shard, rate)
    if shard.lease_budget == 0 then return leases, wait_ms end
  end
  local last_token = tonumber(shard.size.fence or "0") or 0
  if last_token > MAX_TOKEN then last_token = 0 end -- Manually edited and too large to increment.
  if request.max_groups > 0 and last_token > shard.now_us + request.visibility_ms * 1000 then
    correct_clock_jump(shard, request.visibility_ms, last_token)
  end
  shard.token = math.max(last_token, shard.now_us - 1)
  for _ = 1, MAX_PASSES do
    wait_ms, revisit_count = claim_once(shard, request, leases)
    if revisit_count == 0 or #leases == request.max_groups or shard.drop_budget <= 0 then break end
  end
  if revisit_count > 0 then wait_ms = 0 end
  if #leases > 0 then
    if request.places then review_leases(shard, leases) end
    redis.call("SET", shard.prefix .. ":fence", format_int(shard.token))
    increment_stat(shard, "delivered", shard.leased)
    if rate then consume_rate(shard, rate, shard.leased) end
  end
  if rate and wait_ms == 0 and shard.lease_budget == 0 then
    local _, next_ms = get_allowance(shard, rate)
    return leases, next_ms
  end
  return leases, wait_ms
end

--@define make_picker
-- Read the first max_groups + 1 entries of each ready set and return three functions:
--   pick       returns the next due group, its tier and its score, optionally preferring urgent groups
--   wait_ms    returns the time until an unpicked group is due: 0 for now, -1 if there is none
--   count_due  returns how many of the entries are due
--@include format_int
local TIER_NAMES = { [0] = "0", "1", "2", "3", "4" }

local function make_picker(shard, request)
  local candidates, first, stop = {}, {}, format_int(request.max_groups)
  for tier = request.min_tier, 4 do
    local ready = "ready:" .. TIER_NAMES[tier]
    if shard.size[ready] > 0 then
      candidates[tier], first[tier] = redis.call("ZRANGE", shard.prefix .. ":" .. ready, "0", stop, "WITHSCORES"), 1
    end
  end
  -- Return the tier with the longest-waiting group or, with `prefer_highest`, the highest with a due group.
  local function due_tier(min_tier, prefer_highest)
    local best, best_due_ms = nil, shard.now
    for tier = 4, min_tier, -1 do
      local due_ms = candidates[tier] and tonumber(candidates[tier][first[tier] + 1] or "")
      if due_ms and (due_ms < best_due_ms or (not best and due_ms == best_due_ms)) then
        best, best_due_ms = tier, due_ms
        if prefer_highest then return best end
      end
    end
    return best
  end
  local function pick(is_preferred)
    local tier
    if is_preferred then
      tier = due_tier(math.max(request.threshold, request.min_tier), request.threshold < 0)
    end
    tier = tier or due_tier(request.min_tier)
    if not tier then return nil end
    local offset = first[tier]
    first[tier] = offset + 2
    return candidates[tier][offset], TIER_NAMES[tier], candidates[tier][offset + 1]
  end
  local function wait_ms()
    local earliest
    for tier, entries in pairs(candidates) do
      local text = entries[first[tier] + 1]
      local due_ms = text and text ~= "inf" and tonumber(text)
      if due_ms and (not earliest or due_ms < earliest) then earliest = due_ms end
    end
    return earliest and math.max(0, math.ceil(earliest - shard.now)) or -1
  end
  local function count_due()
    local count = 0
    for _, entries in pairs(candidates) do
      local last = #entries -- Usually all are due, so search from the end.
      while last > 0 and tonumber(entries[last]) > shard.now do last = last - 2 end
      count = count + last / 2
    end
    return count
  end
  return pick, wait_ms, count_due
end

--@define get_fair_share
-- Return how many due groups a worker without enough free threads may claim: half if another worker may be
-- waiting, otherwise nil (no limit). Idle workers consume wake-up signals immediately, so a pending signal
-- means that no worker is waiting.
--@include try_read
local function get_fair_share(shard, due)
  if try_read("LLEN", shard.prefix .. ":wake") == 0 then return math.floor(due / 2) end
  return nil
end

--@define extend_batch
-- Add the messages after the head to a lease, appending their elements to `row`.
-- If a worker crashed while holding a batch, its messages are isolated to find the poison message: they are
-- leased one at a time until all are acknowledged or one is dead-lettered. A single "" in place of the extra
-- elements marks an isolated head.
-- Invariants: a redelivered head is never batched. A batch stops before an expired or holding message, and is
-- bounded by `limit` and `shard.lease_budget_bytes`.
--@include try_read
--@include isolate_batch
--@include append_batch
local function extend_batch(shard, request, row, limit)
  local record = try_read("GET", shard.prefix .. ":batch:" .. row[LEASE_GROUP])
  if record and isolate_batch(shard, row[LEASE_GROUP], record) then
    row[LEASE_REST] = ""
  elseif row[LEASE_DELIVERIES] <= 1 then
    append_batch(shard, row, row[LEASE_GROUP], row[LEASE_TOKEN], 1, limit, request.visibility_ms)
  end
end

--@define isolate_batch
-- Isolate the messages of a batch that an earlier lease left unsettled, by negating the count in its `record`.
-- Return whether the record is valid.
--@include format_int
local function isolate_batch(shard, group, record)
  local size = tonumber(string.match(record, "^%-?%d+") or "")
  if size and size > 0 then redis.call("SET", shard.prefix .. ":batch:" .. group, format_int(-size), "KEEPTTL") end
  return size ~= nil
end

--@define append_batch
-- Grow a lease from `size` to at most `limit` messages. Append their elements to `row` and return their number.
-- Without a `token`, the messages are only read.
--@include format_int
--@include is_expired
--@include is_holding
--@include get_batch_ttl_ms
local INITIAL_LEASE_READ_SIZE = 16 -- Messages to read before their average size is known.

local function append_batch(shard, row, group, token, size, limit, visibility_ms)
  local list, offset = shard.prefix .. ":q:" .. group, #row - size
  local count, bytes, chunk_size, has_more = size, 0, INITIAL_LEASE_READ_SIZE, true
  while has_more and count < limit and bytes < shard.lease_budget_bytes do
    local stop = math.min(limit, count + chunk_size)
    local elements = redis.call("LRANGE", list, format_int(count), format_int(stop - 1))
    has_more = #elements == stop - count
    for _, element in ipairs(elements) do
      if is_expired(shard, element) or is_holding(shard, element) then
        has_more = false
        break
      end
      count, bytes = count + 1, bytes + #element
      row[count + offset] = element
    end
    chunk_size = math.max(1, math.floor((shard.lease_budget_bytes - bytes) * (count - size) / (bytes + 1)))
  end
  shard.lease_budget_bytes = shard.lease_budget_bytes - bytes
  if token and count > size then
    redis.call("SET", shard.prefix .. ":batch:" .. group, format_int(count) .. " " .. token,
      "PX", get_batch_ttl_ms(visibility_ms))
  end
  return count - size
end

--@define get_batch_ttl_ms
-- Return the TTL of `batch:<group>`, which must outlive its lease by a wide margin.
--@include format_int
local MIN_BATCH_TTL_MS = 3600000

local function get_batch_ttl_ms(visibility_ms)
  return format_int(math.max(MIN_BATCH_TTL_MS, visibility_ms * 10))
end

--@define is_lower_tier_due
-- Return whether a group is due in a tier below `min_tier`.
local function is_lower_tier_due(shard, min_tier)
  for tier = 0, min_tier - 1 do
    local ready = "ready:" .. tier
    if shard.size[ready] > 0 then
      local first = redis.call("ZRANGE", shard.prefix .. ":" .. ready, "0", "0", "WITHSCORES")
      if first[2] and tonumber(first[2]) <= shard.now then return true end
    end
  end
  return false
end

--@define is_fetch_abandoned
-- Return whether a fetch arrived after its worker timed out and recovered its leases. The worker would never
-- learn about new leases from such a fetch.
--@include read
local function is_fetch_abandoned(shard, worker, number)
  if number == "0" then return false end
  local last_abandoned = read("GET", shard.prefix .. ":turn:" .. worker)
  return last_abandoned and tonumber(number) <= (tonumber(last_abandoned) or 0)
end
