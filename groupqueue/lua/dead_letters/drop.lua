-- drop: delete dead letters.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of dead letters, 1..500
-- then per entry: entry
-- Reply {dead letters deleted}
-- Invariants: missing entries are ignored.
--@include open_shard
--@include increment_stat
--@include read_durable
--@include get_entry_elements
--@include record_changes
local count = tonumber(ARGV[1])
local entry_ids = { unpack(ARGV, 2, 1 + count) }
local shard = open_shard(KEYS[1], { "dead" })
local dead = shard.prefix .. ":dead"

-- A durable queue must also delete the rows of the messages, so it needs their ids.
local message_ids = {}
if read_durable(shard) then
  for _, entry_id in ipairs(entry_ids) do
    local element = get_entry_elements(redis.call("XRANGE", dead, entry_id, entry_id))[1]
    if element then table.insert(message_ids, string.sub(element, 1, ID_LENGTH)) end
  end
end
local dropped = redis.call("XDEL", dead, unpack(entry_ids))
record_changes(shard, CHANGE_FINISHED, message_ids)
increment_stat(shard, "dropped", dropped)
return { dropped }
