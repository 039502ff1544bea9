-- read_bodies: read the message bodies, or the last status entries, of finished tasks from their results.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer       number of tasks, 1..500
-- ARGV[2] part    body | entry  what to read
-- then per task: id
-- Reply {that part, or "" if the task has no result, …}
--   The reply may be truncated; the caller requests the remaining tasks again.
-- Invariants: read-only. A call stops after 4 MB.
--@include init_shard
--@include try_read
local MAX_BYTES = 4194304
local BODY_INDEX = "1" -- `result:<id>` is a list of the group, the body and the status entries.
local LAST_ENTRY_INDEX = "-1"

local count = tonumber(ARGV[1])
local part = ARGV[2]
local index = part == "body" and BODY_INDEX or LAST_ENTRY_INDEX
local shard = init_shard(KEYS[1])
local bodies = {}
local bytes = 0
for number = 1, count do
  local id = ARGV[2 + number]
  bodies[number] = try_read("LINDEX", shard.prefix .. ":result:" .. id, index) or ""
  bytes = bytes + #bodies[number]
  if bytes >= MAX_BYTES then break end
end
return bodies
