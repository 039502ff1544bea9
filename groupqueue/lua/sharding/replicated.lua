-- replicated: record which shards have replicas that resharding must wait for.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of shard 0
-- ARGV[1] shards  string  shard numbers to add, separated by spaces
-- ARGV[2] clear   0 | 1   whether to delete the record instead
-- Reply {shard, …}: all recorded shards
-- Invariants: shards are only added until the record is cleared, so a resumed run still waits for a replica
-- that has disappeared.
--@include open_shard
local added = ARGV[1]
local should_clear = ARGV[2] == "1"
local shard = open_shard(KEYS[1], { "meta" })
local meta_key = shard.prefix .. ":meta"
if should_clear then
  redis.call("HDEL", meta_key, "replicated")
  return {}
end

local recorded = redis.call("HGET", meta_key, "replicated") or ""
local numbers = {}
local is_seen = {}
for number in string.gmatch(recorded .. " " .. added, "%d+") do
  if not is_seen[number] then table.insert(numbers, number) end
  is_seen[number] = true
end
if #numbers > 0 then redis.call("HSET", meta_key, "replicated", table.concat(numbers, " ")) end
return numbers
