-- ack: acknowledge the leased head of a group.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] token   integer  the caller's fencing token
-- ARGV[3] id      string   the head's id
-- Reply {"ok" | "stale" | "moved", messages left in the group}
--   "stale" means that the lease has ended, and "moved" that the head has another id.
-- Invariants: only the lease holder can remove a message.
--@include open_shard
--@include settle
--@include wake_worker
local group = ARGV[1]
local token = ARGV[2]
local id = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local settlement = { outcome = "ack", group = group, token = token, id = id, number = 1 }
local is_strict = true -- A key of the wrong type raises an error.
local results = settle(shard, { settlement }, is_strict)
local remaining = results[2]
-- `settle` sets `has_free_slot` if a concurrent group can start another message.
if remaining > 0 or shard.has_free_slot then wake_worker(shard) end
return results
