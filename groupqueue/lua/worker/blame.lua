-- blame: read and record evidence that a group's head caused a crash.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] group    string
-- ARGV[2] token    integer  the caller's fencing token
-- ARGV[3] id       string   the head's id
-- ARGV[4] stage    string   a word to store in `blame:<group>`, or ""
-- ARGV[5] error    string   an error to store as a retry would, or ""
-- ARGV[6] details  string   the topic and traceback to store with the error, or ""
-- ARGV[7] ending   string   "unknown", "proven", "stopping", or "" to keep the stored one
-- ARGV[8] count    string   the number of interruptions, or "" to keep the stored one
-- Reply {1 if the token and the head's id match or else 0, stage, error, details, ending, count}, all from before
-- the call
--   stage    "" unless it was stored for this message
--   details  without their timestamp
-- Invariants: the lease and the counters are unchanged. Writing requires the head's id. It also requires the
-- token, unless there is an error to store: a timeout is reported even if the lease has expired. Only a timeout
-- takes precedence over "stopping", which is stored with the head's crash count; see review_lease.
--@include open_shard
--@include try_read
--@include read_blame
--@include write_blame
--@include format_int
--@include record_error
local group, token, id = ARGV[1], ARGV[2], ARGV[3]
local stage, error_text, details = ARGV[4], ARGV[5], ARGV[6]
local ending, count = ARGV[7], ARGV[8]
local shard = open_shard(KEYS[1], { "errors" })
local prefix = shard.prefix
local head = try_read("LINDEX", prefix .. ":q:" .. group, "0")
local is_head = head and string.sub(head, 1, ID_LENGTH) == id
local has_lease = is_head and try_read("GET", prefix .. ":lock:" .. group) == token
local stored = read_blame(shard, group)
if not stored or stored.id ~= id then stored = { stage = "", ending = "unknown", interruptions = 0 } end
local stored_error = redis.call("HGET", prefix .. ":errors", group)
local stored_details = stored_error and (try_read("HMGET", prefix .. ":details", group) or {})[1]

local function read_count(name)
  return tonumber(string.match(try_read("HGET", prefix .. name, group) or "", "^%d+") or "0")
end

local function update_record()
  local record = { id = id, token = token, stage = stage ~= "" and stage or stored.stage, ending = stored.ending,
    interruptions = tonumber(count) or stored.interruptions }
  local is_stopping = stored.token == token and string.find(stored.ending, "^stopping")
  if record.stage == "timeout" then
    record.ending = "proven"
  elseif ending == "stopping" then
    record.ending = "stopping-" .. format_int(math.max(0, read_count(":attempts") - 1 - read_count(":failures")))
  elseif ending ~= "" and not is_stopping then
    record.ending = ending
  end
  write_blame(shard, group, record)
end

if has_lease or (is_head and error_text ~= "") then
  if stage .. ending .. count ~= "" then update_record() end
  if error_text ~= "" then record_error(shard, group, error_text, nil, details) end
end
return { has_lease and 1 or 0, stored.stage, stored_error or "", string.match(stored_details or "", "^%d+ (.*)$") or "",
  stored.ending, stored.interruptions }
