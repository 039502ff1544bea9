-- elect_evictor: elect the worker that evicts results from this shard's server, and read its memory use.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] worker  string   id of the candidate worker
-- ARGV[2] ttl_ms  integer  how long other workers can't be elected
-- Reply {is_elected (0 or 1), now_ms, memory}
--   memory  see read_memory; {} if the worker wasn't elected
-- Invariants: a second evictor would only duplicate work.
--@include init_shard
--@include try_read
--@include read_memory
local worker = ARGV[1]
local ttl_ms = ARGV[2]
local shard = init_shard(KEYS[1])
local key = shard.prefix .. ":marker:evictor"
local evictor = try_read("GET", key)
if evictor and evictor ~= worker then return { 0, shard.now_ms, {} } end
redis.call("SET", key, worker, "PX", ttl_ms)
return { 1, shard.now_ms, read_memory() }
