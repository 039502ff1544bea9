-- fetch: settle a worker's finished messages and claim new ones in a single call.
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
-- ARGV[13] mode          0..2     1 adds `places` to the reply; 2 also claims only quarantined messages
-- then per settlement: outcome, group, token, id, value, error, details, task_id, task_detail; see
-- worker/_settle.lua. An ack omits value, error and details. The last two are only sent with task results.
-- The outcome is "<outcome> <done> <batch size> <unused> <result TTL in ms> <the task's index in the lease>",
-- where fields that don't apply are empty or, at the end, omitted. `unused` messages are refunded to the rates.
-- With HISTORY, one more argument follows; see record_settled in history/_history.lua.
-- Reply {{status, remaining, …}, {lease, …}, wait_ms, expired, dead_lettered, places, paused_topics}
--   lease          {group, token, deliveries, failures, tier, element, …}
--   wait_ms        -2 if nothing was claimed because due scheduled messages are still being promoted
--   expired        optional {group, id, …} of dropped messages
--   dead_lettered  optional {group, id, …} of messages dead-lettered along with their group
--   places         optional; the score that each lease's group had when it was claimed, separated by spaces
--   paused_topics  optional, with leases; the paused topics, each after a newline
-- Invariants: settling requires the token and the head's id. A group is leased to one worker at a time. A
-- fetch that leaves due groups unclaimed wakes another worker. An abandoned fetch claims nothing; see
-- `recover`.
--@include open_shard
--@include read
--@include settle
--@lazy record_settled
--@lazy refund_unused
--@lazy promote
--@include claim
--@include min_wait
--@include wake_worker
--@lazy is_lower_tier_due
--@include is_fetch_abandoned
--@lazy read_topic_pauses
local worker, fetch_number, visibility_ms = ARGV[1], ARGV[2], tonumber(ARGV[3])
local max_groups, free_threads, batch = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local min_tier, preferred, threshold = tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
local queue_rate, group_rate, settlement_count = ARGV[10], ARGV[11], tonumber(ARGV[12])
local places, is_isolated = ARGV[13] ~= "0" and {}, ARGV[13] == "2"
local shard = open_shard(KEYS[1], { "attempts", "failures", "errors", "holders", "paused", "fence",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })

local settlements, offset, has_unused = {}, 14, false
for number = 1, settlement_count do
  local settlement = { outcome = ARGV[offset], group = ARGV[offset + 1], token = ARGV[offset + 2],
    id = ARGV[offset + 3],
    -- Preallocate the fields that `settle` sets.
    number = number, list = "", tier = "", now = 0 }
  offset = offset + 4
  if settlement.outcome ~= "ack" then
    local outcome, done, batch_size, unused, ttl_ms, index =
      string.match(settlement.outcome, "^(%S+) ?(%d*) ?(%S*) ?(%d*) ?(%d*) ?(%d*)$")
    settlement.outcome = outcome
    if batch_size ~= "" then settlement.done, settlement.batch_size = done, batch_size end
    if unused ~= "" then settlement.unused, has_unused = tonumber(unused), true end
    if outcome ~= "ack" then
      settlement.value, settlement.error, settlement.details, offset =
        ARGV[offset], ARGV[offset + 1], ARGV[offset + 2], offset + 3
    end
    if ttl_ms ~= "" then
      settlement.task = { id = ARGV[offset], detail = ARGV[offset + 1], ttl_ms = ttl_ms, index = index, head = false }
      shard.has_task_results, offset = true, offset + 2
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
if has_unused and (shard.flags ~= "" or queue_rate ~= "" or group_rate ~= "") then
  refund_unused(shard, settlements, results, queue_rate, group_rate)
end
-- Nothing was settled.
if max_groups > 0 and not shard.tiers_checked then read("HLEN", KEYS[1] .. ":prio") end
local scheduled_ms = shard.size.scheduled > 0 and not is_isolated and promote(shard) or -1
local is_promoting = max_groups > 0 and scheduled_ms == 0
if is_promoting then max_groups = 0 end -- Priorities are only known once all due messages are promoted.
local leases, wait_ms = claim(shard, {
  worker = worker, visibility_ms = visibility_ms, max_groups = max_groups, free_threads = free_threads,
  batch = math.max(1, batch), mark_last = batch == 0,
  min_tier = min_tier, preferred = preferred,
  threshold = threshold, queue_rate = queue_rate, group_rate = group_rate, places = places,
  is_isolated = is_isolated,
})
wait_ms = min_wait(wait_ms, scheduled_ms)
if wait_ms == 0 or (is_isolated and settlement_count > 0) then
  wake_worker(shard)
elseif min_tier > 0 and is_lower_tier_due(shard, min_tier) then
  wake_worker(shard) -- Another worker must serve the lower tiers.
end
if is_promoting then wait_ms = -2 end
if shard.flags ~= "" and leases[1] and read_topic_pauses(shard) ~= "" then
  return { results, leases, wait_ms, shard.expired or {}, shard.dead_lettered or {}, table.concat(places or {}, " "),
    (string.gsub(shard.topic_pauses, "\t[^\n]*", "")) }
end
if places and places[1] then
  return { results, leases, wait_ms, shard.expired or {}, shard.dead_lettered or {}, table.concat(places, " ") }
end
if shard.dead_lettered then return { results, leases, wait_ms, shard.expired or {}, shard.dead_lettered } end
return { results, leases, wait_ms, shard.expired }
