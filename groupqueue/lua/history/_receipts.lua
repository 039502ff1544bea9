-- Keep the outcome of messages that an operator retried, redrove or followed, even without HISTORY.
-- `receipt:<id>` is "<outcome> <group>". The outcome is empty until the message has finished.
-- The key `watched` lasts as long as the newest receipt. While it is absent, scripts don't look for receipts.

--@define watch_message
-- Create an empty receipt, which the script that finishes the message fills in. `element` need only start with the id.
--@include get_parent_group
--@lazy mark_for_migration
local RECEIPT_TTL_MS = "7200000" -- Longer than a bulk job tracks its messages.

local function watch_message(shard, group, element)
  local name = "receipt:" .. string.sub(element, 1, ID_LENGTH)
  redis.call("SET", shard.prefix .. ":" .. name, " " .. (get_parent_group(group) or group), "PX", RECEIPT_TTL_MS)
  redis.call("SET", shard.prefix .. ":watched", "1", "PX", RECEIPT_TTL_MS)
  if shard.move then mark_for_migration(shard, group, "key " .. name) end
end

--@define watch_head
-- Create a receipt for the first message of a group or subgroup, if it has one.
--@include try_read
--@include watch_message
local function watch_head(shard, group)
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. group, "0")
  if head and head ~= "" then watch_message(shard, group, head) end
end

--@define watch_group
-- Create receipts for a group's subgroups and for its first 200 messages, within 4 MB.
--@include get_subgroups
--@include reset_read_budget
--@include read_window
--@include watch_message
local MAX_WATCHED = 200 -- One page of `peek`.

local function watch_group(shard, group)
  for _, subgroup in ipairs(get_subgroups(shard, group)) do
    local id = string.sub(subgroup, -ID_LENGTH) -- A subgroup's name ends with the id of its only message.
    watch_message(shard, group, id)
  end
  reset_read_budget(shard)
  local headers = read_window(shard, group)
  for position, header in ipairs(headers) do
    if position > MAX_WATCHED then break end
    if header ~= "" then watch_message(shard, group, header) end
  end
end

--@define find_in_group
-- Return a message's position if it is among the first 1,000 messages of its group. Otherwise, return nil and
-- whether the whole group was read.
--@include try_read
--@include read_window
local function find_in_group(shard, group, id)
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. group, 0)
  if not head then return nil, true end
  if string.sub(head, 1, ID_LENGTH) == id then return 1 end
  local headers, is_complete = read_window(shard, group)
  for position, header in ipairs(headers) do
    if string.sub(header, 1, ID_LENGTH) == id then return position end
  end
  return nil, is_complete
end

--@define write_receipts
-- Store an outcome in the existing receipts of up to 1,000 elements or ids.
local function write_receipts(shard, elements, outcome)
  if #elements == 0 then return end
  local keys = {}
  for index, element in ipairs(elements) do
    keys[index] = shard.prefix .. ":receipt:" .. string.sub(element, 1, ID_LENGTH)
  end
  for index, receipt in ipairs(redis.call("MGET", unpack(keys))) do
    if receipt then
      local after_outcome = string.match(receipt, "^%a*(.*)$")
      redis.call("SET", keys[index], outcome .. after_outcome, "KEEPTTL")
    end
  end
end

--@define record_acks
-- Record the messages that validated settlements are about to acknowledge, in their receipts if `is_watched` and in
-- the journals of a durable queue. A settlement with a `batch_size` acknowledges its first `done` messages, whatever
-- its outcome. Any other settlement covers one message; see `settle` in worker/_settle.lua.
--@include format_int
--@include write_receipts
--@include record_changes
local function record_acks(shard, settlements, is_watched)
  local function record(elements)
    if is_watched then write_receipts(shard, elements, "handled") end
    record_changes(shard, CHANGE_FINISHED, elements)
  end
  local ids = {}
  for _, settlement in ipairs(settlements) do
    local done = 0
    if settlement.batch_size then
      done = tonumber(settlement.done)
    elseif settlement.outcome == "ack" then
      done = 1
    end
    -- Collect single ids to record them together, which saves commands. A settlement only has the id of its first
    -- message, so several messages must be read from the group.
    if done == 1 then
      ids[#ids + 1] = settlement.id
    elseif done > 1 then
      record(redis.call("LRANGE", settlement.list, "0", format_int(done - 1)))
    end
  end
  record(ids)
end
