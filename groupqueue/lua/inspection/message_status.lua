-- message_status: look up the status of messages in their groups.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of messages, 1..200
-- then per message: group, id
-- Reply {{status, last error}, …}
--   status  waiting | trying | retried | halted, the outcome in the message's receipt, gone (not in its group),
--           or unknown (not in the part of its group that was read)
--   The reply may be truncated; the caller requests the remaining messages again.
-- Invariants: read-only. The first 1,000 messages of each group are searched. A call stops after 2,000
-- messages or 4 MB.
--@include open_shard
--@include reset_read_budget
--@include find_in_group
--@include try_read
--@include get_lease_name
--@include get_batch_size
--@include get_failure_count
local shard = open_shard(KEYS[1], { "failures", "errors", "paused", "scheduled:data" })
local prefix = shard.prefix
reset_read_budget(shard)

local function get_status(group, id)
  group = get_lease_name(shard, group, id)
  local position, is_complete = find_in_group(shard, group, id)
  if not position then
    if redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 then return "waiting", "" end
    local outcome, owner = string.match(try_read("GET", prefix .. ":receipt:" .. id) or "", "^(%a+) (.*)$")
    return owner == group and outcome or is_complete and "gone" or "unknown", ""
  end
  local is_leased = redis.call("EXISTS", prefix .. ":lock:" .. group) == 1
  local status = is_leased and position <= get_batch_size(shard, group) and "trying" or "waiting"
  if position > 1 then return status, "" end
  if status == "waiting" then
    local pause_record = redis.call("HGET", prefix .. ":paused", group) or ""
    status = string.sub(pause_record, 1, 6) == "halted" and "halted"
      or get_failure_count(shard, group) ~= "0" and "retried" or status
  end
  return status, redis.call("HGET", prefix .. ":errors", group) or ""
end

local statuses = {}
for offset = 2, #ARGV, 2 do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  shard.read_budget = shard.read_budget - 1
  statuses[#statuses + 1] = { get_status(ARGV[offset], ARGV[offset + 1]) }
end
return statuses
