-- log_action: append an operator action to the audit log.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] operation  string  unique id, used to detect retries
-- then per field: name, value
-- Reply {"ok"} | {"repeated"}
-- Invariants: the log keeps the last 5,000 entries, plus up to 100 because trimming is approximate.
--@include open_shard
--@include is_repeated
--@include record_call
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.
local MAX_LOG_ENTRIES = "5000"

local operation = ARGV[1]
local shard = open_shard(KEYS[1], { "log" })
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
redis.call("XADD", shard.prefix .. ":log", "MAXLEN", "~", MAX_LOG_ENTRIES, "*", unpack(ARGV, 2))
record_call(shard, operation, ONLY_CALL)
return { "ok" }
