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
-- Keeps: a group stands in exactly one tier; a leased, parked or paused group is not
-- disturbed; a repeated call has no second effect; scheduled messages that are due by now come first. The
-- server refuses this script when it is out of memory.
--@include begin
--@include digits
--@include tally
--@lazy hint
--@include add_element
--@include append
--@include is_scheduled_due
--@lazy join_due
--@lazy wait_behind
--@include is_repeated
--@include note_call
--@lazy admit_publish
local NEVER = "0000000000000"

local shard = begin(KEYS[1])
local is_again, layout = is_repeated(shard, ARGV[1], ARGV[2])
if is_again then return { "repeated" } end
if (layout or #KEYS > 1) and #ARGV > 4 then admit_publish(shard, layout) end

local stamp, groups, elements, number = digits(shard.now_ms) .. NEVER, {}, {}, 0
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
if number > 0 and is_scheduled_due(shard) and join_due(shard) then
  wait_behind(shard, arriving)
else
  claimable = append(shard, arriving, ARGV[3])
end
note_call(shard, ARGV[1], ARGV[2])
tally(shard, "published", (#ARGV - 4) / 3)
if claimable > 0 then hint(shard) end
return { "ok", claimable }
