-- publish: append messages to their groups, all of them or none.
-- FLAGS
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] publisher   string   its id, for telling a repetition from a new call
-- ARGV[2] sequence    integer  the publisher's call number; grows by one per call
-- ARGV[3] arrival     fair | front   where a new group joins the line of its tier
-- ARGV[4] tiers       string   a digit 0..4 for each group, which is used if the group is new
-- then per message:
--   group             string or ""  "": that of the message before; a group's messages stand together
--   id                32 hex digits
--   body              bytes    opaque
-- Reply {"ok", groups made claimable} | {"repeated"}
-- Invariants: a group stands in exactly one tier; a leased, parked or paused group is not
-- disturbed; a repeated call has no second effect; scheduled messages that are due by now come first. The
-- server refuses this script when it is out of memory.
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
local NEVER = "0000000000000"

local shard = init_shard(KEYS[1])
local is_again, layout = is_repeated(shard, ARGV[1], ARGV[2])
if is_again then return { "repeated" } end
if (layout or #KEYS > 1) and #ARGV > 4 then check_publish_route(shard, layout) end

local stamp, groups, elements, number = format_int(shard.now_ms) .. NEVER, {}, {}, 0
for at = 5, #ARGV, 3 do
  local element = ARGV[at + 1] .. stamp .. ARGV[at + 2]
  if ARGV[at] == "" then
    add_element(elements, number, element)
  else
    number = number + 1
    groups[number], elements[number] = ARGV[at], element
  end
end
local arriving, claimable = { groups = groups, tiers = ARGV[4], elements = elements }, 0
if number > 0 and is_scheduled_due(shard) and promote_before_publish(shard) then
  defer_messages(shard, arriving)
else
  claimable = append(shard, arriving, ARGV[3])
end
record_call(shard, ARGV[1], ARGV[2])
increment_stat(shard, "published", (#ARGV - 4) / 3)
if claimable > 0 then wake_worker(shard) end
return { "ok", claimable }
