-- scan_ids: read the ids of stored messages, one page per call; see core/inspection/message_existence.py.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] source  messages | groups | dead
-- ARGV[2] count   integer  number of items, 1..500
-- then per item: group, cursor
-- Reply {version, {id, …}, items finished, cursor of the next item or ""}; the version changes with every redrive
--   and every step of resharding. The cursor depends on the source:
--   messages: an id, which is returned if the message is scheduled or in a subgroup
--   groups: how many messages at the front of the list are unread, or "" for all; lists are read backwards
--   dead: the last entry that was read, or "" for none; the group is ignored
-- Invariants: read-only. A call stops after about 2,000 messages or 4 MB.
--@include open_shard
--@include read_id_page
local FIRST_ITEM_OFFSET = 3

local source = ARGV[1]
local count = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "paused", "dead", "scheduled:data" })
return read_id_page(shard, source, count, FIRST_ITEM_OFFSET)
