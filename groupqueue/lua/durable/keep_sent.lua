-- keep_sent: return the positions of the outbox messages that a shard has, without storing the others.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] publisher  string   "@<database>", followed by text that is ignored
-- ARGV[2] sequence   ignored
-- ARGV[3] arrival    ignored
-- ARGV[4] max_depth  ignored
-- ARGV[5] count      integer  number of messages, 1..500
-- The messages follow, and then `tails`, which names each group's last kept row; see publish/publish_with.lua.
-- Reply {"ok", 0, {}, now_ms, unsent, {}, kept, known, 0}
--   unsent  {index, …} of the messages that the shard lacks; indexes start at 0
--   kept    {position, due time in ms or 0, …} for each message. The position is 0 if the shard lacks the message,
--           and negative if it lacks earlier messages of the group; see keep_messages in durable/_sending.lua
--   known   {index, …} of the messages that the shard has
-- Invariants: only positions are written.
-- A sender may leave a sent row in the outbox. Moving it to the "kept" rows, from which lost messages are restored,
-- requires its position, a number that orders its group. The code that sends rows does that too, so the arguments
-- and reply are laid out as in `publish_with`. `unsent` takes the place of `full`, whose rows stay in the outbox.
--@include open_shard
--@include read
--@include parse_messages
--@include verify_tails
--@include keep_messages
--@include check_layout
--@lazy check_message_routes
local database = string.match(ARGV[1], "^@(%S+)")
local count = tonumber(ARGV[5])
local shard = open_shard(KEYS[1], {})
local layout = read("GET", shard.prefix .. ":layout")
check_layout(shard, layout)
local messages, tails = parse_messages(shard, count, layout)
local is_durable = true
if shard.move then check_message_routes(shard, messages, database, is_durable) end

-- Read the stored positions, by id, and find the groups that lack earlier messages.
local send = verify_tails(shard, database, messages, tails)
local is_known = {}
for _, number in ipairs(send.known) do is_known[number] = true end
local unsent = {}
for _, message in ipairs(messages) do
  if not is_known[message.number] then unsent[#unsent + 1] = message.number end
end
-- Without new messages, keep_messages only replaces unusable positions, such as those that resharding has reset.
local new_messages = {}
local kept = keep_messages(shard, database, send, messages, new_messages)

-- Nothing was stored, so these parts of the reply are empty.
local claimable = 0
local duplicates = {}
local conflicts = {}
local may_leave = 0 -- The caller must not leave the sent rows in the outbox.
return { "ok", claimable, duplicates, shard.now_ms, unsent, conflicts, kept, send.known, may_leave }
