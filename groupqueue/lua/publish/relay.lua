-- relay: say who sends what waits in a database, and forget messages whose rows are deleted.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] database string   what it is called; "" to ask for the time alone
-- ARGV[2] worker   string   who offers to send it
-- ARGV[3] deleted  string   ids of up to 500 messages whose rows are deleted for good, with spaces between them
-- ARGV[4] resign   0 | 1    1: the worker gives up the role, if it has it
-- Reply {now_ms, is_chosen (0 or 1), {id, …}}; the ids are of up to 500 messages that were stored more than a
--   minute ago, and whose rows are not known to be deleted
-- Invariants: one worker is chosen, for three seconds; two would only do the same twice.
--@include init_shard
--@include format_int
--@include read
--@include expire_relayed
local CHOSEN_FOR_MS, OLD_AFTER_MS, MOST = "3000", 60000, "500"
local shard = init_shard(KEYS[1])
if ARGV[1] == "" then return { shard.now_ms, 0, {} } end
local chosen, relayed = shard.prefix .. ":relay:" .. ARGV[1], shard.prefix .. ":relayed:" .. ARGV[1]
local size, other = read("ZCARD", relayed), read("GET", chosen)
if other and other ~= ARGV[2] then return { shard.now_ms, 0, {} } end
if ARGV[4] == "1" then
  redis.call("DEL", chosen)
  return { shard.now_ms, 0, {} }
end
redis.call("SET", chosen, ARGV[2], "PX", CHOSEN_FOR_MS)
if size == 0 then return { shard.now_ms, 1, {} } end
expire_relayed(shard, relayed, string.gmatch(ARGV[3], "%S+"))
local old = redis.call("ZRANGE", relayed, format_int(OLD_AFTER_MS - shard.now_ms), "(0", "BYSCORE", "LIMIT", "0", MOST)
return { shard.now_ms, 1, old }
