-- mark: record a step of a sequence of calls, and verify that the shard has lost none of the earlier ones.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] marker  string   id of the sequence, or for step 1, the start of that id
-- ARGV[2] step    integer  number of this call in the sequence, starting at 1
-- Reply {"ok", id of the sequence} | {"lost"}
-- Invariants: see advance_marker in durable/_kept.lua.
--@include init_shard
--@include advance_marker
--@include format_int
local marker = ARGV[1]
local step = tonumber(ARGV[2])
local shard = init_shard(KEYS[1])
-- A first step is always accepted. If its request arrives after a retry and a loss, it mustn't start the same sequence
-- again, because the shard would then accept late requests of the following steps too.
if step == 1 then marker = marker .. format_int(shard.now_us) end
if not advance_marker(shard, marker, step) then return { "lost" } end
return { "ok", marker }
