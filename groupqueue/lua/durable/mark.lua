-- mark: record a step of a sequence of calls, and verify that the shard has lost none of the earlier ones.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] marker  string   id of the sequence
-- ARGV[2] step    integer  number of this call in the sequence, starting at 1
-- Reply {"ok"} | {"lost"}
-- Invariants: see advance_marker in durable/_kept.lua.
--@include init_shard
--@include advance_marker
local marker = ARGV[1]
local step = tonumber(ARGV[2])
local shard = init_shard(KEYS[1])
if not advance_marker(shard, marker, step) then return { "lost" } end
return { "ok" }
