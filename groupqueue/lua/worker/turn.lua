-- turn: settle a worker's finished messages and claim new ones in a single call (a fetch).
-- FLAGS allow-oom
-- KEYS[1] prefix         routing key of the shard
-- ARGV[1] worker         string   id of the claiming worker
-- ARGV[2] number         integer  fetch sequence number, used to detect late arrivals; 0 for none
-- ARGV[3] visibility_ms  integer  lease duration
-- ARGV[4] max_groups     integer  groups to claim, 0..400
-- ARGV[5] free_threads   integer  groups the worker can start immediately; see worker/_claim.lua
-- ARGV[6] batch          integer  maximum messages per lease, 1..1000; 0 means 1 with `mark_last`
-- ARGV[7] min_tier       0..4     lowest tier to claim from
-- ARGV[8] preferred      integer  how many of the claims go to urgent groups
-- ARGV[9] threshold      -1..4    which tiers count as urgent; see worker/_claim.lua
-- ARGV[10] queue_rate    string   "<interval in µs> <burst>", or "" for no limit
-- ARGV[11] group_rate    string   same format as queue_rate
-- ARGV[12] settlements   integer  0..400
-- then per settlement: outcome, group, token, id, value, error, details; see worker/_settle.lua.
-- An ack omits the last three. For a batch, the outcome is "<outcome> <done> <batch size>".
-- With HISTORY, one more argument follows; see record_settled in history/_history.lua.
-- Reply {{status, remaining, …}, {lease, …}, wait_ms, expired, dead_lettered}
--   lease          {group, token, deliveries, failures, tier, element, …}
--   wait_ms        -2 if nothing was claimed because due scheduled messages are still being promoted
--   expired        optional {group, id, …} of dropped messages
--   dead_lettered  optional {group, id, …} of messages dead-lettered along with their group
-- Invariants: settling requires the token and the head's id. A group is leased to one worker at a time. A
-- fetch that leaves due groups unclaimed wakes another worker. An abandoned fetch claims nothing; see
-- `recover`.
--@include open_shard
--@include read
--@include settle
--@lazy record_settled
--@lazy promote
--@include claim
--@include min_wait
--@include wake_worker
--@lazy is_lower_tier_due
--@include is_fetch_abandoned
local worker, fetch_number, visibility_ms = ARGV[1], ARGV[2], tonumber(ARGV[3])
local max_groups, free_threads, batch = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local min_tier, preferred, threshold = tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
local queue_rate, group_rate, settlement_count = ARGV[10], ARGV[11], tonumber(ARGV[12])
local shard = open_shard(KEYS[1], { "attempts", "failures", "errors", "holders", "paused", "fence",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })

local settlements, offset = {}, 13
for number = 1, settlement_count do
  local settlement = { outcome = ARGV[offset], group = ARGV[offset + 1], token = ARGV[offset + 2],
    id = ARGV[offset + 3],
    -- Preallocate the fields that `settle` sets.
    number = number, list = "", tier = "", now = 0 }
  offset = offset + 4
  if settlement.outcome ~= "ack" then
    settlement.outcome, settlement.done, settlement.batch_size =
      string.match(settlement.outcome, "^(%S+) ?(%d*) ?(%S*)$")
    if settlement.batch_size == "" then settlement.batch_size = nil end
    if settlement.outcome ~= "ack" then
      settlement.value, settlement.error, settlement.details, offset =
        ARGV[offset], ARGV[offset + 1], ARGV[offset + 2], offset + 3
    end
  end
  settlements[number] = settlement
end
if max_groups > 0 and is_fetch_abandoned(shard, worker, fetch_number) then max_groups = 0 end
local history = ARGV[offset]
if history then shard.removed = {} end
-- Settle before any other write, because it raises an error if `dead` has the wrong type.
local results = settle(shard, settlements, false)
if history then record_settled(shard, settlements, history, worker) end
-- Nothing was settled.
if max_groups > 0 and not shard.tiers_checked then read("HLEN", KEYS[1] .. ":prio") end
local scheduled_ms = shard.size.scheduled > 0 and promote(shard) or -1
local is_promoting = max_groups > 0 and scheduled_ms == 0
if is_promoting then max_groups = 0 end -- Priorities are only known once all due messages are promoted.
local leases, wait_ms = claim(shard, {
  worker = worker, visibility_ms = visibility_ms, max_groups = max_groups, free_threads = free_threads,
  batch = math.max(1, batch), mark_last = batch == 0,
  min_tier = min_tier, preferred = preferred,
  threshold = threshold, queue_rate = queue_rate, group_rate = group_rate,
})
wait_ms = min_wait(wait_ms, scheduled_ms)
if wait_ms == 0 then
  wake_worker(shard)
elseif min_tier > 0 and is_lower_tier_due(shard, min_tier) then
  wake_worker(shard) -- Another worker must serve the lower tiers.
end
if is_promoting then wait_ms = -2 end
if shard.dead_lettered then return { results, leases, wait_ms, shard.expired or {}, shard.dead_lettered } end
return { results, leases, wait_ms, shard.expired }
