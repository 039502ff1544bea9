-- replicated: record which shards have replicas that resharding must wait for.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of shard 0
-- ARGV[1] shards  string  shard numbers to add, separated by spaces
-- ARGV[2] clear   0 | 1   whether to delete the record instead
-- Reply {shard, …}: all recorded shards
-- Invariants: shards are only added until the record is cleared, so a resumed run still waits for a replica
-- that has disappeared.
--@include open_shard
local added, should_clear = ARGV[1], ARGV[2] == "1"
local meta = open_shard(KEYS[1], { "meta" }).prefix .. ":meta"
if should_clear then
  redis.call("HDEL", meta, "replicated")
  return {}
end
local shards, seen = {}, {}
for number in string.gmatch((redis.call("HGET", meta, "replicated") or "") .. " " .. added, "%d+") do
  if not seen[number] then table.insert(shards, number) end
  seen[number] = true
end
if #shards > 0 then redis.call("HSET", meta, "replicated", table.concat(shards, " ")) end
return shards
