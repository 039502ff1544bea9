-- seal: close the list of migrating groups. Unlisted groups are then routed to their new shards.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] commit  0 | 1  0 prepares; 1 commits, and is sent once replicas have acknowledged the preparation
-- Reply {"ok"} | {"unlisted"}: the list is incomplete, or the seal was not prepared
-- Invariants: a failover never reopens the list. A new primary treats a prepared seal as committed; see load_move.
-- sharding/_migration.lua describes the protocol.
--@include open_shard
--@include is_listed
--@include get_primary_id
local should_commit = ARGV[1] == "1"
local shard = open_shard(KEYS[1], { "move" })
local move_key = shard.prefix .. ":move"
-- After the scan, `listed` is LIST_COMPLETE, then "prepared <primary id>", and finally LIST_SEALED.
local listed = redis.call("HGET", move_key, "listed")
if not is_listed(listed) then return { "unlisted" } end

local needs_preparing = listed == LIST_COMPLETE
if should_commit then
  if needs_preparing then return { "unlisted" } end -- A failover has lost the preparation.
  redis.call("HSET", move_key, "listed", LIST_SEALED)
elseif needs_preparing then
  redis.call("HSET", move_key, "listed", "prepared " .. get_primary_id())
end
return { "ok" }
