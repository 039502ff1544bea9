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

local publisher, sequence = ARGV[1], ARGV[2]
local arrival, tiers = ARGV[3], ARGV[4]
local shard = init_shard(KEYS[1])
local is_retry, layout = is_repeated(shard, publisher, sequence)
if is_retry then return { "repeated" } end
if (layout or #KEYS > 1) and #ARGV > 4 then check_publish_route(shard, layout) end

local timestamps, groups, elements, number = format_int(shard.now_ms) .. NO_EXPIRY, {}, {}, 0
for offset = 5, #ARGV, 3 do
  local element = ARGV[offset + 1] .. timestamps .. ARGV[offset + 2]
  if ARGV[offset] == "" then
    add_element(elements, number, element)
  else
    number = number + 1
    groups[number], elements[number] = ARGV[offset], element
  end
end
local staged, claimable = { groups = groups, tiers = tiers, elements = elements }, 0
if number > 0 and is_scheduled_due(shard) and promote_before_publish(shard) then
  defer_messages(shard, staged)
else
  claimable = append(shard, staged, arrival)
end
record_call(shard, publisher, sequence)
increment_stat(shard, "published", (#ARGV - 4) / 3)
if claimable > 0 then wake_worker(shard) end
return { "ok", claimable }
