-- note: write what an operator has done into the log.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] operation  string  tells a repetition from a new call
-- then per field: name, value
-- Reply {"ok"} | {"repeated"}
-- Invariants: the last 5,000 entries, and up to a hundred more.
--@include open_shard
--@include is_repeated
--@include record_call
local MAX_NOTED = "5000"

local shard = open_shard(KEYS[1], { "log" })
if is_repeated(shard, ARGV[1], "1") then return { "repeated" } end
redis.call("XADD", shard.prefix .. ":log", "MAXLEN", "~", MAX_NOTED, "*", unpack(ARGV, 2))
record_call(shard, ARGV[1], "1")
return { "ok" }
