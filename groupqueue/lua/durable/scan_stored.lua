-- scan_stored: run `scan_ids` as a step of a sweep.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] marker  string   id of the sequence of calls; see advance_marker in durable/_kept.lua
-- ARGV[2] step    integer  number of this call in the sequence
-- ARGV[3] source  messages | groups | dead
-- ARGV[4] count   integer  number of items, 1..500
-- then per item: group, cursor
-- Reply {version, {id, …}, items finished, cursor of the next item or ""} | {"lost"}
--   `scan_ids` describes the version and each source's cursor.
-- Invariants: only the marker is written.
-- A sweep lists the messages that a shard still stores, so that the rows of all other messages can be deleted.
--@include open_shard
--@include advance_marker
--@include read_id_page
local FIRST_ITEM_ARGUMENT = 5

local marker = ARGV[1]
local step = tonumber(ARGV[2])
local source = ARGV[3]
local count = tonumber(ARGV[4])
local shard = open_shard(KEYS[1], { "paused", "dead", "scheduled:data" })
-- Record this step. If the previous step is missing, the shard has lost writes during the sequence of calls.
if not advance_marker(shard, marker, step) then return { "lost" } end
return read_id_page(shard, source, count, FIRST_ITEM_ARGUMENT)
