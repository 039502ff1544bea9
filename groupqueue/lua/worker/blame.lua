-- blame: read and record evidence that a group's head caused a crash.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] group    string
-- ARGV[2] token    integer  the caller's fencing token
-- ARGV[3] id       string   the head's id
-- ARGV[4] stage    string   a word to store in `blame:<group>`, or ""
-- ARGV[5] error    string   an error to store as a retry would, or ""
-- ARGV[6] details  string   the topic and traceback to store with the error, or ""
-- Reply {1 if the token and the head's id match or else 0, stage, error, details}, all from before the call
--   stage    "" unless it was stored for this message
--   details  without their timestamp
-- Invariants: the lease and the counters are unchanged. Writing requires the head's id. It also requires the
-- token, unless there is an error to store: a timeout is reported even if the lease has expired.
--@include open_shard
--@include try_read
--@include read_blame
--@include write_blame
--@include record_error
local group, token, id = ARGV[1], ARGV[2], ARGV[3]
local stage, error_text, details = ARGV[4], ARGV[5], ARGV[6]
local shard = open_shard(KEYS[1], { "errors" })
local prefix = shard.prefix
local head = try_read("LINDEX", prefix .. ":q:" .. group, "0")
local is_head = head and string.sub(head, 1, ID_LENGTH) == id
local has_lease = is_head and try_read("GET", prefix .. ":lock:" .. group) == token
local stored_id, _, stored_stage = read_blame(shard, group)
local stored_error = redis.call("HGET", prefix .. ":errors", group)
local stored_details = stored_error and (try_read("HMGET", prefix .. ":details", group) or {})[1]
if has_lease or (is_head and error_text ~= "") then
  if stage ~= "" then write_blame(shard, group, id, token, stage) end
  if error_text ~= "" then record_error(shard, group, error_text, nil, details) end
end
return { has_lease and 1 or 0, stored_id == id and stored_stage or "", stored_error or "",
  string.match(stored_details or "", "^%d+ (.*)$") or "" }
