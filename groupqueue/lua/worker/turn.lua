-- turn: settle the messages that a worker has finished, and claim new ones for it.
-- FLAGS allow-oom
-- KEYS[1] prefix         routing key of the shard
-- ARGV[1] worker         string   id of the claiming worker
-- ARGV[2] number         integer  of the worker's turn, to recognise one that arrives late; 0 for none
-- ARGV[3] visibility_ms  integer  how long each lease lasts
-- ARGV[4] max_groups           integer  groups to claim, 0..400
-- ARGV[5] free_threads   integer  groups that can begin at once, see worker/_claim.lua
-- ARGV[6] batch          integer  messages that a lease may take, 1..1000
-- ARGV[7] min_tier       0..4     tiers below are left alone
-- ARGV[8] preferred      integer  how many of the claims go to urgent groups
-- ARGV[9] threshold      -1..4    what urgent means, see worker/_claim.lua
-- ARGV[10] queue_rate    "<interval in µs> <burst>" or ""   see worker/_claim.lua
-- ARGV[11] group_rate    "<interval in µs> <burst>" or ""
-- ARGV[12] settlements   integer  0..400
-- then per settlement: outcome, group, token, id, value, error, details; see worker/_settle.lua. An ack
-- has none of the last three. For a lease of several messages the outcome says also how many are done, and
-- how many there are: "<outcome> <done> <together>"
-- Reply {{word, left, …}, {{group, token, deliveries, failures, tier, element, …}, …}, wait_ms}; the wait is
--   -2 when nothing was claimed because more scheduled messages are due than could join their groups
--   and, when there are any, a fourth: {group, id, …} of expired messages that were dropped,
--   and a fifth of messages dead-lettered because they waited behind a head that was
-- Invariants: settling needs the token and the head's id; a group is leased to one worker; a turn that leaves
-- due groups behind wakes another worker; a turn that its worker has given up claims nothing, see
-- recover.
--@include open_shard
--@include read
--@include settle
--@lazy promote
--@include claim
--@include min_wait
--@include wake_worker
--@lazy is_lower_tier_due
--@include is_fetch_abandoned
local shard = open_shard(KEYS[1], { "attempts", "failures", "errors", "holders", "paused", "fence",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })

local settlements, at = {}, 13
for number = 1, tonumber(ARGV[12]) do
  local s = { outcome = ARGV[at], group = ARGV[at + 1], token = ARGV[at + 2], id = ARGV[at + 3],
    -- With the fields that `settle` sets the table need not grow.
    number = number, list = "", tier = "", now = 0 }
  at = at + 4
  if s.outcome ~= "ack" then
    s.outcome, s.done, s.together = string.match(s.outcome, "^(%S+) ?(%d*) ?(%S*)$")
    if s.together == "" then s.together = nil end
    if s.outcome ~= "ack" then
      s.value, s.error, s.details, at = ARGV[at], ARGV[at + 1], ARGV[at + 2], at + 3
    end
  end
  settlements[number] = s
end
local want = tonumber(ARGV[4])
if want > 0 and is_fetch_abandoned(shard, ARGV[1], ARGV[2]) then want = 0 end
-- Before any other write, as it may find that `dead` is of another type.
local words = settle(shard, settlements, false)
if want > 0 and not shard.knows_tiers then read("HLEN", KEYS[1] .. ":prio") end -- nothing was settled
local scheduled_ms = shard.size.scheduled > 0 and promote(shard) or -1
local is_joining = want > 0 and scheduled_ms == 0
if is_joining then want = 0 end -- which groups are urgent shows when all that are due have joined
local min_tier = tonumber(ARGV[7])
local leases, wait_ms = claim(shard, {
  worker = ARGV[1], visibility_ms = tonumber(ARGV[3]), want = want, free_threads = tonumber(ARGV[5]),
  batch = tonumber(ARGV[6]), min_tier = min_tier, preferred = tonumber(ARGV[8]),
  threshold = tonumber(ARGV[9]), queue_rate = ARGV[10], group_rate = ARGV[11],
})
wait_ms = min_wait(wait_ms, scheduled_ms)
if wait_ms == 0 then
  wake_worker(shard)
elseif min_tier > 0 and is_lower_tier_due(shard, min_tier) then
  wake_worker(shard) -- another worker has to claim from the tiers that this one leaves alone
end
if is_joining then wait_ms = -2 end
if shard.dead_lettered then return { words, leases, wait_ms, shard.expired or {}, shard.dead_lettered } end
return { words, leases, wait_ms, shard.expired }
