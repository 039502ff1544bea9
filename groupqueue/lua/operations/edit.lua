-- edit: replace the body of a halted head and retry it at the front of its tier.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] id         string  expected head id
-- ARGV[3] old_body   bytes   expected body; guards against overwriting another edit
-- ARGV[4] new_body   bytes
-- ARGV[5] operation  string  unique id, used to detect retries
-- Reply {"ok"} | {"not halted"} | {"changed"} | {"expired"} | {"repeated"}
-- Invariants: the message keeps its id, timestamps and position.
--@include open_shard
--@include read
--@include get_lease_name
--@include is_expired
--@include is_halted_group
--@include retry_head
--@include wake_worker
--@include is_repeated
--@include record_call
--@include watch_group
--@include record_changes
local ONLY_CALL = "1" -- The sequence number for detecting retries. This operation has just one call.

local group = ARGV[1]
local id = ARGV[2]
local old_body = ARGV[3]
local new_body = ARGV[4]
local operation = ARGV[5]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
if is_repeated(shard, operation, ONLY_CALL) then return { "repeated" } end
local name = get_lease_name(shard, group, id) -- The message's subgroup if it has one, otherwise its group.
local is_subgroup = name ~= group
-- retry_head updates a subgroup's slot, so check the type of that key before the first write.
if is_subgroup then read("ZCARD", shard.prefix .. ":places:" .. group) end
local list = shard.prefix .. ":q:" .. name
local head = read("LINDEX", list, 0)
local is_head = head and string.sub(head, 1, ID_LENGTH) == id
if not is_head or not is_halted_group(shard, name) then return { "not halted" } end
if string.sub(head, BODY_START) ~= old_body then return { "changed" } end
if is_expired(shard, head) then return { "expired" } end

redis.call("LPOP", list) -- LSET would need another ACL permission.
redis.call("LPUSH", list, string.sub(head, 1, HEADER_LENGTH) .. new_body)
record_changes(shard, CHANGE_EDITED, { id }, new_body) -- A durable queue must edit its kept row too.
retry_head(shard, name)
watch_group(shard, group) -- Create receipts, so that `message_status` can report the outcomes.
record_call(shard, operation, ONLY_CALL)
wake_worker(shard)
return { "ok" }
