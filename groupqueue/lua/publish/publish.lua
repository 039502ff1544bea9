-- publish: atomically append messages to their groups.
-- FLAGS
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] publisher  string        publisher id, used to detect retries
-- ARGV[2] sequence   integer       incremented with each call
-- ARGV[3] arrival    fair | front  position of a new group in its tier's ready set
-- ARGV[4] tiers      string        a digit 0..4 for each group, which is used if the group is new
-- then per message:
--   group  string; "" repeats the previous group. A group's messages must be adjacent
--   id     32 hex digits
--   body   opaque bytes
-- Reply {"ok", groups made claimable} | {"repeated"}
-- Invariants: a group is in exactly one tier. Leased, parked and paused groups keep their scores. Retries are
-- idempotent. Scheduled messages that are already due come first. Redis rejects this script when it is out of
-- memory.
--@include init_shard
--@include format_int
--@include increment_stat
--@lazy wake_worker
--@include add_element
--@include append
--@include is_scheduled_due
--@lazy promote_before_publish
--@lazy defer_messages
--@include is_repeated
--@include record_call
--@lazy check_publish_route

local FIXED_ARGUMENTS = 4
local ARGUMENTS_PER_MESSAGE = 3

local publisher = ARGV[1]
local sequence = ARGV[2]
local arrival = ARGV[3]
local tiers = ARGV[4]
local message_count = (#ARGV - FIXED_ARGUMENTS) / ARGUMENTS_PER_MESSAGE
local shard = init_shard(KEYS[1])

local is_retry, layout = is_repeated(shard, publisher, sequence)
if is_retry then return { "repeated" } end
-- Check the route if either the shard or the caller considers the queue sharded. A call without messages only uses
-- up its sequence number, which must work under any layout.
local is_sharded = layout or #KEYS > 1
if is_sharded and message_count > 0 then check_publish_route(shard, layout) end

-- Collect each group's elements in the form that `append` takes.
-- An element is "<id><publish time><expiry time><body>".
local timestamps = format_int(shard.now_ms) .. NO_EXPIRY
local groups = {}
local elements = {}
local group_count = 0
for offset = FIXED_ARGUMENTS + 1, #ARGV, ARGUMENTS_PER_MESSAGE do
  local group = ARGV[offset]
  local id = ARGV[offset + 1]
  local body = ARGV[offset + 2]
  local element = id .. timestamps .. body
  if group == "" then
    add_element(elements, group_count, element)
  else
    group_count = group_count + 1
    groups[group_count] = group
    elements[group_count] = element
  end
end
local staged = { groups = groups, tiers = tiers, elements = elements }

-- Scheduled messages that are due join their groups first. If there are too many for one call, the new messages
-- are scheduled behind the rest.
local has_due_backlog = false
if group_count > 0 and is_scheduled_due(shard) then has_due_backlog = promote_before_publish(shard) end
local claimable = 0
if has_due_backlog then
  defer_messages(shard, staged)
else
  claimable = append(shard, staged, arrival)
end
record_call(shard, publisher, sequence)
increment_stat(shard, "published", message_count)
if claimable > 0 then wake_worker(shard) end
return { "ok", claimable }
