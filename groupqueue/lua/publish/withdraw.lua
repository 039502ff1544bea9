-- withdraw: prevent an outbox message from being stored, so that its row can be deleted.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] id         string  message id
-- ARGV[3] database   string  database name
-- ARGV[4] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"sent"} | {"repeated"}
-- Invariants: the message is recorded as relayed, so a sender that has already read its row skips it.
--@include init_shard
--@lazy mark_for_migration
--@include read
--@include format_int
--@include is_repeated
--@include record_call
-- Each operation has its own id, so its only call has this sequence number.
local SEQUENCE = "1"

local group = ARGV[1]
local id = ARGV[2]
local database = ARGV[3]
local operation = ARGV[4]
local shard = init_shard(KEYS[1])
local relayed = shard.prefix .. ":relayed:" .. database

if is_repeated(shard, operation, SEQUENCE) then return { "repeated" } end
if read("ZSCORE", relayed, id) then return { "sent" } end
-- A negative score keeps the record until the row is known to be deleted; see _outbox.lua.
redis.call("ZADD", relayed, format_int(-shard.now_ms), id)
-- During resharding, the record must move with its group.
if shard.move then mark_for_migration(shard, group, "relayed " .. id .. database) end
record_call(shard, operation, SEQUENCE)
return { "ok" }
