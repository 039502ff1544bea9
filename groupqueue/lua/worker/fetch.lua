-- fetch: settle a worker's finished messages and claim new ones in a single call.
-- A settlement reports how a lease has ended, such as "ack" or "retry". A tier is a priority level. Quarantined
-- messages are suspected of causing crashes, and run alone in a worker's isolation process.
-- FLAGS allow-oom
-- KEYS[1] prefix         routing key of the shard
-- ARGV[1] worker         string   id of the claiming worker
-- ARGV[2] number         integer  fetch sequence number, used to detect late arrivals; 0 for none
-- ARGV[3] visibility_ms  integer  lease duration
-- ARGV[4] max_groups     integer  groups to claim, 0..400
-- ARGV[5] free_threads   integer  groups the worker can start immediately; see worker/_claim.lua
-- ARGV[6] batch          integer  maximum messages per lease, 1..1000; 0 means 1, and marks each lease whose
--                                 group has no other messages
-- ARGV[7] min_tier       0..4     lowest tier to claim from
-- ARGV[8] preferred      integer  how many of the claims go to urgent groups
-- ARGV[9] threshold      -1..4    the lowest urgent tier, or -1 for the highest tier that has a due group
-- ARGV[10] queue_rate    string   "<interval in µs> <burst>", or "" for no limit
-- ARGV[11] group_rate    string   same format as queue_rate
-- ARGV[12] settlements   integer  0..400
-- ARGV[13] turns         string   how many retries of slow failures may be claimed; see worker/_slow_retries.lua.
--                                 "all" sets no limit, "" also omits `places` from the reply, and "isolated" claims
--                                 only quarantined messages
-- then per settlement: outcome, group, token, id, value, error, details, task_id, task_detail; see
-- worker/_settle.lua. An ack omits value, error and details. The last two are only sent with task results.
-- The outcome is "<outcome> <done> <batch size> <unused> <result TTL in ms> <the task's index in the lease>",
-- where fields that don't apply are empty or, at the end, omitted. `unused` messages are refunded to the rates.
-- With HISTORY, one more argument follows, with the entries to record; see record_settled in history/_history.lua.
-- Reply {{status, remaining, …}, {lease, …}, wait_ms, expired, dead_lettered, places, paused_topics, cancelled, turns}
--   lease          {group, token, deliveries, failures, tier, element, …}
--   wait_ms        the time until more work is due, or WAIT_INDEFINITELY. It is STILL_PROMOTING if nothing was claimed
--                  because due scheduled messages are still being promoted, that is, moved to their groups
--   expired        optional {group, id, …} of dropped messages
--   dead_lettered  optional {group, id, …} of messages dead-lettered along with their group
--   places         optional; the score that each lease's group had when it was claimed, separated by spaces
--   paused_topics  optional, with leases; the paused topics, each after a newline
--   cancelled      optional {group, id, …} of cancelled tasks that a settlement or a claim has removed
--   turns          optional, with a limit: {how many turns were used, how many retries still wait}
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
--@lazy count_waiting_retries
local STILL_PROMOTING = -2
local FIRST_SETTLEMENT_OFFSET = 14

local worker = ARGV[1]
local fetch_number = ARGV[2]
local visibility_ms = tonumber(ARGV[3])
local max_groups = tonumber(ARGV[4])
local free_threads = tonumber(ARGV[5])
local batch = tonumber(ARGV[6])
local min_tier = tonumber(ARGV[7])
local preferred = tonumber(ARGV[8])
local threshold = tonumber(ARGV[9])
local queue_rate = ARGV[10]
local group_rate = ARGV[11]
local settlement_count = tonumber(ARGV[12])
local turn_limit = tonumber(ARGV[13])
local wants_places = ARGV[13] ~= ""
local is_isolated = ARGV[13] == "isolated"
local turns = turn_limit or UNLIMITED_TURNS

-- Decode `count` settlements from ARGV[offset] onwards, and return them and the offset of the next argument. Set
-- `shard.has_unused` and `shard.has_task_results` if any settlement has these parts.
local function parse_settlements(shard, offset, count)
  local settlements = {}
  for number = 1, count do
    local settlement = {
      number = number,
      outcome = ARGV[offset],
      group = ARGV[offset + 1],
      token = ARGV[offset + 2],
      id = ARGV[offset + 3],
      -- Preallocate the fields that `settle` sets.
      list = "", tier = "", now = 0,
    }
    offset = offset + 4
    -- A plain "ack" is the most common outcome, and has nothing more to decode.
    if settlement.outcome ~= "ack" then
      -- For example, "retry 2 5" means that the third of five messages has failed. The header lists all the fields.
      local outcome, done, batch_size, unused, ttl_ms, index =
        string.match(settlement.outcome, "^(%S+) ?(%d*) ?(%S*) ?(%d*) ?(%d*) ?(%d*)$")
      settlement.outcome = outcome
      if batch_size ~= "" then
        settlement.done = done
        settlement.batch_size = batch_size
      end
      if unused ~= "" then
        settlement.unused = tonumber(unused)
        shard.has_unused = true
      end
      if outcome ~= "ack" then
        settlement.value = ARGV[offset]
        settlement.error = ARGV[offset + 1]
        settlement.details = ARGV[offset + 2]
        offset = offset + 3
      end
      if ttl_ms ~= "" then
        -- `packed` is the task_id argument: the id, followed by the results of any further tasks of the lease.
        -- `settle` fills in `head`; see record_task_results in tasks/_results.lua.
        settlement.task = { packed = ARGV[offset], detail = ARGV[offset + 1], ttl_ms = ttl_ms, index = index,
          head = false }
        shard.has_task_results = true
        offset = offset + 2
      end
    end
    settlements[number] = settlement
  end
  return settlements, offset
end

-- Build the reply, omitting the empty fields at its end. A reply ends at its first nil, so an empty field needs a
-- placeholder if another field follows it. `claim` sets `shard.expired` and `shard.dead_lettered` when needed.
local function build_reply(shard, results, leases, wait_ms, places, turns_reply)
  local has_places = places and #places > 0
  local has_paused_topics = #leases > 0 and shard.flags ~= "" and read_topic_pauses(shard) ~= ""
  if not has_places and not has_paused_topics and not shard.cancelled and not turns_reply then
    if not shard.dead_lettered then return { results, leases, wait_ms, shard.expired } end
    return { results, leases, wait_ms, shard.expired or {}, shard.dead_lettered }
  end
  local scores = table.concat(places or {}, " ")
  local reply = { results, leases, wait_ms, shard.expired or {}, shard.dead_lettered or {}, scores }
  if has_paused_topics then
    -- Each pause is "\n<topic>\t<ms>\t<user>\t<reason>". Keep only "\n<topic>".
    local topics = string.gsub(read_topic_pauses(shard), "\t[^\n]*", "")
    reply[#reply + 1] = topics
  end
  if shard.cancelled or turns_reply then
    if not has_paused_topics then reply[#reply + 1] = "" end
    reply[#reply + 1] = shard.cancelled or {}
    reply[#reply + 1] = turns_reply
  end
  return reply
end

local shard = open_shard(KEYS[1], { "attempts", "failures", "errors", "holders", "paused", "fence",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local settlements, history_offset = parse_settlements(shard, FIRST_SETTLEMENT_OFFSET, settlement_count)
local history = ARGV[history_offset]
-- If the worker has stopped waiting for this reply, it would never learn about new leases.
if max_groups > 0 and is_fetch_abandoned(shard, worker, fetch_number) then max_groups = 0 end

-- Settle before any other write, because `settle` raises an error if `dead` has the wrong type.
if history then shard.removed = {} end -- `settle` fills this in for record_settled.
local results = settle(shard, settlements)
if history then record_settled(shard, settlements, history, worker) end
local may_have_rates = shard.flags ~= "" or queue_rate ~= "" or group_rate ~= ""
if shard.has_unused and may_have_rates then refund_unused(shard, settlements, results, queue_rate, group_rate) end
-- `settle` only checks the type of `prio` if it accepts a settlement.
if max_groups > 0 and not shard.tiers_checked then read("HLEN", KEYS[1] .. ":prio") end

-- `promote` returns the time until the next scheduled message is due, which is 0 if it had to leave due messages.
local scheduled_ms = WAIT_INDEFINITELY
if shard.size.scheduled > 0 and not is_isolated then scheduled_ms = promote(shard) end
local is_promoting = max_groups > 0 and scheduled_ms == 0
if is_promoting then max_groups = 0 end -- Priorities are only known once all due messages are promoted.

local places = wants_places and {} -- `claim` fills this in.
local request = {
  worker = worker,
  visibility_ms = visibility_ms,
  max_groups = max_groups,
  free_threads = free_threads,
  batch = math.max(1, batch),
  mark_last = batch == 0,
  min_tier = min_tier,
  preferred = preferred,
  threshold = threshold,
  queue_rate = queue_rate,
  group_rate = group_rate,
  places = places,
  is_isolated = is_isolated,
  turns = not is_isolated and turns,
}
local leases, wait_ms = claim(shard, request)
wait_ms = min_wait(wait_ms, scheduled_ms)

if wait_ms == 0 then
  wake_worker(shard) -- More work is due.
elseif is_isolated and settlement_count > 0 then
  wake_worker(shard) -- An isolation process doesn't claim the next messages of the groups that it has settled.
elseif min_tier > 0 and is_lower_tier_due(shard, min_tier) then
  wake_worker(shard) -- Another worker must serve the lower tiers.
end
if is_promoting then wait_ms = STILL_PROMOTING end
local turns_reply
if turn_limit and request.retries then
  turns_reply = { turns - request.retries.turns, count_waiting_retries(shard, min_tier) }
end
return build_reply(shard, results, leases, wait_ms, places, turns_reply)
