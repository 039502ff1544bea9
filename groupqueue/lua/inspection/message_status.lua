-- message_status: look up the status of messages in their groups.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of messages, 1..200
-- then per message: group, id
-- Reply {{status, last error}, …}
--   status  waiting | trying | retried | halted, the outcome in the message's receipt or of a cancelled head, gone
--           (not in its group), or unknown (not in the part of its group that was read)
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
--@include is_halted_group
--@include is_halted_by_later_message
--@include is_cancelled
--@include get_cancelled_outcome
local shard = open_shard(KEYS[1], { "failures", "errors", "paused", "scheduled:data" })
local prefix = shard.prefix
reset_read_budget(shard)

-- Return the status of a message that wasn't found in its group. `is_complete` says whether all of the group was read.
local function get_missing_status(group, id, is_complete)
  if redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 then return "waiting" end
  -- A receipt is "<outcome> <group>". Only watched messages have one, and its outcome is empty until they finish.
  local receipt = try_read("GET", prefix .. ":receipt:" .. id) or ""
  local outcome, receipt_group = string.match(receipt, "^(%a+) (.*)$")
  if receipt_group == group then return outcome end
  return is_complete and "gone" or "unknown"
end

-- Return the status of the message at a position in its group, where 1 is the head.
local function get_queued_status(group, id, position)
  local is_leased = redis.call("EXISTS", prefix .. ":lock:" .. group) == 1
  if is_leased and position <= get_batch_size(shard, group) then return "trying" end
  if position > 1 then return "waiting" end
  if is_halted_group(shard, group) then return "halted" end
  if is_cancelled(redis.call("LINDEX", prefix .. ":q:" .. group, "0")) then -- The next claim only removes it.
    local outcome = get_cancelled_outcome(shard, id)
    return outcome
  end
  if get_failure_count(shard, group) ~= "0" then return "retried" end
  return "waiting"
end

-- Return {status, last error}.
local function describe_message(group, id)
  local name = get_lease_name(shard, group, id) -- The message's subgroup if it has one, otherwise its group.
  local position, is_complete = find_in_group(shard, name, id)
  if not position then return { get_missing_status(name, id, is_complete), "" } end
  if is_halted_by_later_message(redis.call("HGET", prefix .. ":paused", name)) then return { "waiting", "" } end
  local last_error = ""
  if position == 1 then last_error = redis.call("HGET", prefix .. ":errors", name) or "" end -- Only a head has one.
  return { get_queued_status(name, id, position), last_error }
end

local statuses = {}
for offset = 2, #ARGV, 2 do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  shard.read_budget = shard.read_budget - 1
  local group = ARGV[offset]
  local id = ARGV[offset + 1]
  table.insert(statuses, describe_message(group, id))
end
return statuses
