-- follow: tell what has become of messages, as far as their groups know it.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  messages, 1..200
-- then per message: group, id
-- Reply {{"waiting" | "trying" | "retried" | "halted" | "gone", its last error}, …}; the caller asks again
--   for messages that have no answer
-- Invariants: nothing is written. Each is looked for among the first thousand messages of its group; after 2,000
-- messages or 4 MB the call ends.
--@include open_shard
--@include reset_read_budget
--@include find_position
--@include try_read
--@include get_lease_name
--@include get_batch_size
--@include get_failure_count
local shard = open_shard(KEYS[1], { "failures", "errors", "paused", "scheduled:data" })
local prefix = shard.prefix
reset_read_budget(shard)

local function become_of(group, id)
  group = get_lease_name(shard, group, id)
  local head = try_read("LINDEX", prefix .. ":q:" .. group, 0)
  local position = head and string.sub(head, 1, 32) == id and 1 or head and find_position(shard, group, id)
  if not position then return redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 and "waiting" or "gone", "" end
  local is_leased = redis.call("EXISTS", prefix .. ":lock:" .. group) == 1
  local word = is_leased and position <= get_batch_size(shard, group) and "trying" or "waiting"
  if position > 1 then return word, "" end
  if word == "waiting" then
    local held = redis.call("HGET", prefix .. ":paused", group) or ""
    word = string.sub(held, 1, 6) == "halted" and "halted" or get_failure_count(shard, group) ~= "0" and "retried" or word
  end
  return word, redis.call("HGET", prefix .. ":errors", group) or ""
end

local found = {}
for at = 2, #ARGV, 2 do
  if shard.may_read <= 0 or shard.may_read_bytes <= 0 then break end
  shard.may_read = shard.may_read - 1
  found[#found + 1] = { become_of(ARGV[at], ARGV[at + 1]) }
end
return found
