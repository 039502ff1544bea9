-- recover: release leases whose fetch reply was lost, or end the leases of a dead worker.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] worker       string   id of the lease holder
-- ARGV[2] after_token  integer  the last token the worker received; later leases are released
-- ARGV[3] last_fetch   integer  delayed fetches up to this number will claim nothing; 0 for none
-- ARGV[4] cursor       string   scan cursor; starts and ends at "0"
-- ARGV[5] is_dead      0 | 1    1 treats the leases as expired: deliveries count, and batched messages are
--                               isolated
-- ARGV[6] started      string   with `is_dead`, "all" or the tokens to treat as expired, separated by spaces; the
--                               other leases are released
-- ARGV[7] queue_rate   string   "<interval in µs> <burst>", or "" for no limit
-- ARGV[8] group_rate   string   same format as queue_rate
-- Reply {cursor, leases ended}
-- Invariants: a released lease uses neither a delivery nor a unit of a rate, and its group moves to the front of
-- its tier. A call scans about 400 leases; small hashes are read in full.
--@include open_shard
--@include format_score
--@include get_tier
--@include get_batch_size
--@include refund_rates
--@include release_leases
--@include end_leases
--@include wake_worker
--@include try_read
--@include forget_start
local ABANDONED_FETCH_TTL_MS = "600000" -- Much longer than a command can be in transit.
local LOWEST_SCORE_US = -999 -- The integrity check rejects lower scores; see is_valid_due_time.

local worker = ARGV[1]
local after_token = tonumber(ARGV[2])
local last_fetch = ARGV[3]
local cursor = ARGV[4]
local is_dead = ARGV[5] == "1"
local started = ARGV[6]
local queue_rate = ARGV[7]
local group_rate = ARGV[8]
local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local is_started = {}
for token in string.gmatch(started, "%d+") do is_started[token] = true end

-- Return a group's lease, or nil if it has ended, the worker has received it, or the group is damaged.
local function read_lease(group)
  local token = try_read("GET", prefix .. ":lock:" .. group)
  if not token or (tonumber(token) or 0) <= after_token then return nil end
  local depth = try_read("LLEN", prefix .. ":q:" .. group)
  if not depth then return nil end
  return {
    group = group,
    tier = get_tier(shard, group),
    depth = depth,
    token = token,
    claimed_us = tonumber(token), -- A token is the claim's time in µs.
    has_crashed = is_dead and (started == "all" or is_started[token]),
  }
end

-- Return the due time of a tier's first group in µs, or the current time if that is earlier.
local function read_front_us(tier)
  local first_score = redis.call("ZRANGE", prefix .. ":ready:" .. tier, "0", "0", "WITHSCORES")[2]
  local front_ms = math.min(tonumber(first_score) or shard.now, shard.now)
  return math.floor(front_ms * 1000 + 0.5)
end

-- Return placements that make each group due just before both its claim and the first group of its tier. The groups
-- keep the order of `leases`. A placement is {group, tier, due time, remaining messages}.
local function place_at_front(leases)
  local placements = {}
  local front_us_by_tier = {}
  -- Go backwards, because each group is placed 1 µs before the previous front of its tier.
  for index = #leases, 1, -1 do
    local lease = leases[index]
    local front_us = front_us_by_tier[lease.tier] or read_front_us(lease.tier)
    local due_us = math.max(LOWEST_SCORE_US, math.min(front_us, lease.claimed_us) - 1)
    front_us_by_tier[lease.tier] = due_us
    local due = string.format("%.3f", due_us / 1000) -- format_score can't format a negative time.
    placements[index] = { lease.group, lease.tier, due, lease.depth }
  end
  return placements
end

-- Undo the claims of leases that no handler has seen, and requeue their groups in the order of those claims.
local function release_unstarted(leases)
  table.sort(leases, function(first, second) return first.claimed_us < second.claimed_us end)
  local placements = place_at_front(leases)
  -- A rate is either a default or an override, which sets one of the queue's flags.
  local may_have_rates = shard.flags ~= "" or queue_rate ~= "" or group_rate ~= ""
  if may_have_rates then
    local refunds = {}
    for index, lease in ipairs(leases) do
      refunds[index] = { group = lease.group, count = get_batch_size(shard, lease.group) }
    end
    refund_rates(shard, refunds, queue_rate, group_rate)
  end
  for _, lease in ipairs(leases) do
    forget_start(shard, redis.call("LINDEX", prefix .. ":q:" .. lease.group, "0") or "", lease.token)
  end
  release_leases(shard, placements)
end

-- Make the groups due at once. Their deliveries stay counted, which is how the next claim recognizes a crash.
local function end_crashed(leases)
  -- In a concurrent group, the crashed message must precede the waiting messages, which offer_slot makes due now.
  local due = format_score(shard.now - ONE_MICROSECOND)
  local placements = {}
  for index, lease in ipairs(leases) do placements[index] = { lease.group, lease.tier, due, lease.depth } end
  end_leases(shard, placements)
end

local crashed = {}
local unstarted = {}
local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":holders", cursor, "COUNT", "400"))
for index = 1, #entries, 2 do
  local group = entries[index]
  local holder = entries[index + 1]
  local lease = holder == worker and read_lease(group)
  if lease and lease.has_crashed then
    table.insert(crashed, lease)
  elseif lease then
    table.insert(unstarted, lease)
  end
end
if last_fetch ~= "0" then
  -- A fetch that is still in transit will find this number and claim nothing; see is_fetch_abandoned.
  redis.call("SET", prefix .. ":turn:" .. worker, last_fetch, "PX", ABANDONED_FETCH_TTL_MS)
end
release_unstarted(unstarted)
end_crashed(crashed)
local ended = #crashed + #unstarted
if ended > 0 then wake_worker(shard) end
return { next_cursor, ended }
