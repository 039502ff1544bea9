-- claim: lease the group that has waited longest.
-- FLAGS allow-oom
-- KEYS[1] prefix         routing key of the shard
-- ARGV[1] worker         string   id of the claiming worker
-- ARGV[2] visibility_ms  integer  lease duration
-- ARGV[3] min_tier       0..4     lowest tier to claim from
-- Reply {{{group, token, deliveries, failures, tier, element}} or {}, wait_ms}
--   wait_ms  the time until a group or scheduled message is due, or WAIT_INDEFINITELY
-- Invariants: a group is leased to one worker; lock and score change together.
--@include open_shard
--@lazy promote
--@include claim
--@include min_wait
local worker = ARGV[1]
local visibility_ms = tonumber(ARGV[2])
local min_tier = tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "fence", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
-- Move the scheduled messages that are due to their groups, and get the time until the next message is due.
local scheduled_ms = WAIT_INDEFINITELY
if shard.size.scheduled > 0 then scheduled_ms = promote(shard) end
-- With `preferred` at 0, no tier takes precedence and `threshold` is unused; see worker/_claim.lua.
local request = {
  worker = worker, visibility_ms = visibility_ms, max_groups = 1, batch = 1, queue_rate = "", group_rate = "",
  min_tier = min_tier, preferred = 0, threshold = -1,
}
local leases, wait_ms = claim(shard, request)
-- A worker may have parked due retries; see worker/_slow_retries.lua. Looking there last saves other claims a command.
local is_nothing_due = #leases == 0 and wait_ms ~= 0
if is_nothing_due and shard.size.errors > 0 then
  request.turns = UNLIMITED_TURNS
  leases, wait_ms = claim(shard, request)
end
return { leases, min_wait(wait_ms, scheduled_ms) }
