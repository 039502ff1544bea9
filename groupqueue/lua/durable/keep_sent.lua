-- keep_sent: return the positions of the outbox messages that a shard has, without storing the others.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] publisher  string   "@<database>", followed by text that is ignored
-- ARGV[2] sequence   ignored
-- ARGV[3] arrival    ignored
-- ARGV[4] max_depth  ignored
-- ARGV[5] count      integer  number of messages, 1..500
-- The messages and tails follow, as for a durable send; see publish/publish_with.lua.
-- Reply the same as for a durable send. The messages that the shard lacks are listed in `full`.
-- Invariants: only positions are written.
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

local send = verify_tails(shard, database, messages, tails)
local unsent = {}
for _, message in ipairs(messages) do
  if not send.positions[message.id] then unsent[#unsent + 1] = message.number end
end
local new_messages = {}
local kept = keep_messages(shard, database, send, messages, new_messages)

-- Nothing was stored, so these parts of the reply are empty.
local claimable = 0
local duplicates = {}
local conflicts = {}
local may_leave = 0
return { "ok", claimable, duplicates, shard.now_ms, unsent, conflicts, kept, send.known, may_leave }
