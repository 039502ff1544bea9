-- Select due groups and lease their messages to a worker.

--@define claim
-- claim: lease the heads of up to `want` due groups to a worker.
-- request is a table of worker, visibility_ms, want, and
--   free_threads  how many groups the worker can begin with at once. If it wants more, it leaves half of
--                 the due groups while another worker may be waiting; without a number it leaves none
--   batch         how many messages of its group a lease may take
--   min_tier      the lowest tier to claim from
--   preferred     how many claims go to urgent groups, the first ones; the others go to the groups
--                 that have waited longest
--   threshold     what is urgent: -1 for the highest tier with a due group; else the longest wait
--                 in this tier or above
--   queue_rate, group_rate  how often messages of the queue, and of one group, may be delivered
--                 unless an operator has set a rate: "<interval in µs> <burst>", or ""
-- Returns the leases {group, token, deliveries, failures, tier, element, …}, see extend_batch, and
-- the ms until the next group is due: 0 when one is due now, -1 when none is in sight.
-- Cost: O(log N + want) per tier. Claiming ends once the leased messages have about 4 MB.
-- Invariants: lock and score change together.
--@include format_int
--@include increment
--@include increment_stat
--@include make_picker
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

-- Leases a group and returns its row; nil when the group was put off or mended, or when expired
-- messages were dropped from it.
local function lease(shard, request, group, tier)
  local prefix, most, rate, width = shard.prefix, request.batch, nil, nil
  if request.is_special then
    most, rate, width = get_lease_limit(shard, request, group, tier)
    if most == 0 then return nil end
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
  local deliveries = increment(prefix .. ":attempts", group, "1")
  local failures = deliveries > 1 and redis.call("HGET", prefix .. ":failures", group)
  failures = failures and string.match(failures, "^%d+ %d+$") or "0"
  local outages = failures ~= "0" and redis.pcall("HGET", prefix .. ":outages", group)
  if type(outages) == "string" and string.find(outages, "^%d+ %d+$") then failures = failures .. " " .. outages end
  local row = { group, token, deliveries, failures, tier, element }
  shard.token, shard.may_lease_bytes = shard.token + 1, shard.may_lease_bytes - #element
  most = math.min(most, shard.may_lease)
  if most > 1 and not width then extend_batch(shard, request, row, most) end
  local count = row[7] == "" and 1 or #row - 5 -- "" says that the head goes alone, see extend_batch
  shard.may_lease, shard.leased = shard.may_lease - count, shard.leased + count
  if rate then consume_rate(shard, rate, count) end
  return row, width
end

-- Looks at the heads of the ready sets once. Returns the ms until the next group is due, and how
-- many groups deserve another look, because they were mended or are wide.
local function claim_seen(shard, request, leases)
  local prefix, leased, holders, mended = shard.prefix, {}, {}, 0
  request.visibility = format_int(request.visibility_ms)
  local deadline = format_int(shard.now_ms + request.visibility_ms)
  local pick, wait_ms, count_due = make_picker(shard, request)
  if request.free_threads and request.free_threads < request.want then
    local due = count_due()
    if due <= request.want then
      request.want = math.max(request.free_threads, get_fair_share(shard, due) or request.want)
    end
    request.free_threads = nil -- one look decides
  end
  while #leases < request.want and shard.may_lease > 0 and shard.may_lease_bytes > 0 do
    local group, tier = pick(#leases < request.preferred)
    if not group then break end
    local row, is_wide = lease(shard, request, group, tier)
    if row then
      leases[#leases + 1] = row
      holders[#holders + 1], holders[#holders + 2] = row[1], request.worker
      local members = leased[tier] or {}
      leased[tier] = members
      members[#members + 1], members[#members + 2] = deadline, row[1]
    end
    if not row or is_wide then mended = mended + 1 end
  end
  for tier, members in pairs(leased) do
    redis.call("ZADD", prefix .. ":ready:" .. tier, unpack(members))
  end
  if #holders > 0 then redis.call("HSET", prefix .. ":holders", unpack(holders)) end
  return wait_ms(), mended
end

-- There may be any number of expired messages, and each look starts one message of a wide group.
-- What these bounds leave is due now, so the worker's next turn goes on with it.
local LOOKS, MAX_DROPPED, MAX_BYTES, MAX_MESSAGES = 10, 1000, 4194304, 10000
local LARGEST_TOKEN = 9000000000000000 -- the year 2255, and within what a double counts exactly

local function claim(shard, request)
  local leases, wait_ms, mended = {}, -1, 0
  if has_flag(shard, "stopped") then return leases, wait_ms end
  shard.may_drop, shard.may_lease_bytes, shard.may_lease, shard.leased = MAX_DROPPED, MAX_BYTES, MAX_MESSAGES, 0
  request.is_special = shard.flags ~= "" or request.group_rate ~= ""
  local rate = (shard.flags ~= "" or request.queue_rate ~= "") and get_rate(shard, "", request.queue_rate)
  if rate then
    shard.may_lease, wait_ms = get_allowance(shard, rate)
    if shard.may_lease == 0 then return leases, wait_ms end
  end
  local last = tonumber(shard.size.fence or "0") or 0
  if last > LARGEST_TOKEN then last = 0 end -- written by hand, and too large to count on from
  if request.want > 0 and last > shard.now_us + request.visibility_ms * 1000 then
    correct_clock_jump(shard, request.visibility_ms, last)
  end
  shard.token = math.max(last, shard.now_us - 1)
  for _ = 1, LOOKS do
    wait_ms, mended = claim_seen(shard, request, leases)
    if mended == 0 or #leases == request.want or shard.may_drop <= 0 then break end
  end
  if mended > 0 then wait_ms = 0 end
  if #leases > 0 then
    redis.call("SET", shard.prefix .. ":fence", format_int(shard.token))
    increment_stat(shard, "delivered", shard.leased)
    if rate then consume_rate(shard, rate, shard.leased) end
  end
  if rate and wait_ms == 0 and shard.may_lease == 0 then
    local _, next_ms = get_allowance(shard, rate)
    return leases, next_ms
  end
  return leases, wait_ms
end

--@define make_picker
-- picker: read the heads of the ready sets, one more of each than the call wants. Returns three
-- functions:
--   pick       the next due group and its tier, given whether an urgent one is preferred
--   wait_ms    until a group that was not picked is due: 0 when one is due now, -1 when none was read
--   count_due  how many of the groups that were read are due
--@include format_int
local TIER_NAMES = { [0] = "0", "1", "2", "3", "4" }

local function make_picker(shard, request)
  local queues, first, upto = {}, {}, format_int(request.want)
  for tier = request.min_tier, 4 do
    local ready = "ready:" .. TIER_NAMES[tier]
    if shard.size[ready] > 0 then
      queues[tier], first[tier] = redis.call("ZRANGE", shard.prefix .. ":" .. ready, "0", upto, "WITHSCORES"), 1
    end
  end
  -- The tier whose first group has waited longest, or else the highest that has a due one.
  local function due_tier(from, is_highest)
    local best, best_moment = nil, shard.now
    for tier = 4, from, -1 do
      local moment = queues[tier] and tonumber(queues[tier][first[tier] + 1] or "")
      if moment and (moment < best_moment or (not best and moment == best_moment)) then
        best, best_moment = tier, moment
        if is_highest then return best end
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
    local at = first[tier]
    first[tier] = at + 2
    return queues[tier][at], TIER_NAMES[tier]
  end
  local function wait_ms()
    local nearest
    for tier, queue in pairs(queues) do
      local text = queue[first[tier] + 1]
      local moment = text and text ~= "inf" and tonumber(text)
      if moment and (not nearest or moment < nearest) then nearest = moment end
    end
    return nearest and math.max(0, math.ceil(nearest - shard.now)) or -1
  end
  local function count_due()
    local count = 0
    for _, queue in pairs(queues) do
      for at = 2, #queue, 2 do
        if tonumber(queue[at]) > shard.now then break end
        count = count + 1
      end
    end
    return count
  end
  return pick, wait_ms, count_due
end

--@define get_fair_share
-- share: how many of the due groups a worker may claim when it has no free thread for all of them: half
-- while another worker may be waiting, nil for any number. A waiting worker takes a hint at once, so
-- hints in the list say that none is waiting.
--@include try_read
local function get_fair_share(shard, due)
  if try_read("LLEN", shard.prefix .. ":wake") == 0 then return math.floor(due / 2) end
  return nil
end

--@define extend_batch
-- extend_batch: let a lease take the messages behind its head as well. Their elements follow in the row.
-- If a worker died while it had several messages of a group, they go alone afterwards, until as many
-- have been acknowledged or one is dead-lettered. This finds the message that takes its worker down.
-- A single "" instead of elements says that the head goes alone for this reason.
-- Invariants: a head that was delivered before goes alone; the batch ends before a message that is expired
-- or held; it has `most` messages and `shard.may_lease_bytes` at most.
--@include format_int
--@include try_read
--@include is_expired
--@include is_held
--@include get_batch_ttl_ms
local INITIAL_LEASE_READ_SIZE = 16 -- messages read at first, before their size is known

local function extend_batch(shard, request, row, most)
  local list, note = shard.prefix .. ":q:" .. row[1], shard.prefix .. ":batch:" .. row[1]
  local together = tonumber(string.match(try_read("GET", note) or "", "^%-?%d+") or "")
  if together then
    -- Negative from here on: these messages go alone.
    if together > 0 then redis.call("SET", note, format_int(-together), "KEEPTTL") end
    row[7] = ""
    return
  end
  if row[3] > 1 then return end
  local taken, bytes, piece, is_open = 1, 0, INITIAL_LEASE_READ_SIZE, true
  while is_open and taken < most and bytes < shard.may_lease_bytes do
    local upto = math.min(most, taken + piece)
    local found = redis.call("LRANGE", list, format_int(taken), format_int(upto - 1))
    is_open = #found == upto - taken
    for _, element in ipairs(found) do
      if is_expired(shard, element) or is_held(shard, element) then
        is_open = false
        break
      end
      taken, bytes = taken + 1, bytes + #element
      row[taken + 5] = element
    end
    piece = math.max(1, math.floor((shard.may_lease_bytes - bytes) * taken / (bytes + #row[6])))
  end
  shard.may_lease_bytes = shard.may_lease_bytes - bytes
  if taken > 1 then
    redis.call("SET", note, format_int(taken) .. " " .. row[2], "PX", get_batch_ttl_ms(request.visibility_ms))
  end
end

--@define get_batch_ttl_ms
-- get_batch_ttl_ms: how long `batch:<group>` is kept: far longer than the lease that it is about.
--@include format_int
local SHORTEST_NOTE_MS = 3600000

local function get_batch_ttl_ms(visibility_ms)
  return format_int(math.max(SHORTEST_NOTE_MS, visibility_ms * 10))
end

--@define is_lower_tier_due
-- is_lower_tier_due: tell whether a group is due in a tier below a worker's minimum.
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
-- is_fetch_abandoned: tell whether a turn has arrived too late. Its worker has stopped waiting for the reply
-- and has recovered its leases, so it would never learn of new ones.
--@include read
local function is_fetch_abandoned(shard, worker, number)
  if number == "0" then return false end
  local upto = read("GET", shard.prefix .. ":turn:" .. worker)
  return upto and tonumber(number) <= (tonumber(upto) or 0)
end
