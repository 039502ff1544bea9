-- open_receipts: create or renew the receipts of unfinished messages, for `message_status` to report their outcomes.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of messages, 1..200
-- then per message: group, id
-- Reply {number of messages checked}; the caller sends the remaining messages again
-- Invariants: a recorded outcome is only reset if its message is queued again. The search has the same limits
-- as in `message_status`, and a message that may lie beyond those limits also gets a receipt.
--@include open_shard
--@include reset_read_budget
--@include find_in_group
--@include get_lease_name
--@include try_read
--@include parse_scheduled_group
--@include watch_message
local RENEW_BELOW_MS = 3600000

local shard = open_shard(KEYS[1], { "paused", "scheduled:data" }) -- get_lease_name needs the flags in `paused`.
local prefix = shard.prefix
local checked = 0
reset_read_budget(shard) -- find_in_group subtracts the messages and bytes that it searches from these budgets.

-- Return whether to create or renew a message's receipt. A receipt is "<outcome> <group>", and is open while its
-- outcome is empty; see _receipts.lua.
local function needs_receipt(group, id)
  local key = prefix .. ":receipt:" .. id
  local receipt = try_read("GET", key)
  local is_open = receipt == " " .. group
  if is_open and redis.call("PTTL", key) > RENEW_BELOW_MS then return false end
  local scheduled = redis.call("HGET", prefix .. ":scheduled:data", id)
  if scheduled then return parse_scheduled_group(scheduled) == group end
  local position, has_read_whole_group = find_in_group(shard, get_lease_name(shard, group, id), id)
  if position then return true end
  if has_read_whole_group then return false end
  -- The message may lie beyond the search limits, but that is no reason to discard a recorded outcome.
  return is_open or not receipt
end

for offset = 2, #ARGV, 2 do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  shard.read_budget = shard.read_budget - 1
  checked = checked + 1
  local group = ARGV[offset]
  local id = ARGV[offset + 1]
  if #id == ID_LENGTH and needs_receipt(group, id) then watch_message(shard, group, id) end
end
return { checked }
