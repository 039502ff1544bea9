-- nack: record a failure of the leased head and schedule a retry.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] group     string
-- ARGV[2] token     integer  the caller's fencing token
-- ARGV[3] id        string   the head's id
-- ARGV[4] delay_ms  integer  how long to park the group; 0 or more
-- ARGV[5] error     string   shown to operators
-- Reply {"ok" | "stale" | "moved", messages left in the group}
--   "stale" means that the lease has ended, and "moved" that the head has another id.
-- Invariants: the message remains the head. Lock and score change together.
--@include open_shard
--@include settle
--@include wake_worker
local group = ARGV[1]
local token = ARGV[2]
local id = ARGV[3]
local delay_ms = ARGV[4]
local error_text = ARGV[5]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local settlement = { outcome = "retry", group = group, token = token, id = id, number = 1,
  value = delay_ms, error = error_text }
local is_strict = true -- A key of the wrong type raises an error.
local results = settle(shard, { settlement }, is_strict)
local remaining = results[2]
-- `settle` sets `has_free_slot` if a concurrent group can start another message.
if remaining > 0 or shard.has_free_slot then wake_worker(shard) end
return results
