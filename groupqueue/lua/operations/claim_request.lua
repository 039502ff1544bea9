-- claim_request: record an operator's request, so that sending it twice performs its action only once.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] request  string   identifies the request
-- ARGV[2] claim    integer  a random number, which tells a retry of this call from a repeat of the request
-- Reply {"ok"} | {"already"}
-- Invariants: only the first claim of a request succeeds, until the record expires; see record_call.
--@include init_shard
--@include read
--@include record_call
local request = ARGV[1]
local claim = ARGV[2]
local shard = init_shard(KEYS[1])
local first_claim = read("GET", shard.prefix .. ":publisher:" .. request)
if first_claim and first_claim ~= claim then return { "already" } end
record_call(shard, request, claim)
return { "ok" }
