-- blame: read and record evidence that a group's head caused a crash.
-- The evidence is a record that outlives the lease; see worker/_blame.lua. Its `stage` says how far the message got,
-- such as "decode" or "timeout". Its `ending` says what it means if the lease is never settled: nothing ("unknown"),
-- that the message is the cause ("proven"), or that the worker was shutting down ("stopping").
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
local group = ARGV[1]
local token = ARGV[2]
local id = ARGV[3]
local stage = ARGV[4]
local error_text = ARGV[5]
local details = ARGV[6]
local ending = ARGV[7]
local count = ARGV[8]
local shard = open_shard(KEYS[1], { "errors" })
local prefix = shard.prefix

-- Return the topic and traceback of the group's last error, without their timestamp.
local function read_details()
  local values = try_read("HMGET", prefix .. ":details", group) or {}
  return string.match(values[1] or "", "^%d+ (.*)$") or ""
end

-- Return the number at the start of the group's entry in a hash, or 0.
local function read_count(key)
  local entry = try_read("HGET", key, group) or ""
  return tonumber(string.match(entry, "^%d+") or "0")
end

-- A crash is an earlier delivery that didn't end in a failure.
local function count_crashes()
  local earlier_deliveries = read_count(prefix .. ":attempts") - 1
  return math.max(0, earlier_deliveries - read_count(prefix .. ":failures"))
end

-- Return the ending to store. "stopping" includes the crashes so far, so that the next claim can recognize a crash
-- during the shutdown. For the rest of the lease, only a timeout changes it to another kind of ending.
local function choose_ending(stored, new_stage)
  if new_stage == "timeout" then return "proven" end
  if ending == "stopping" then return "stopping-" .. format_int(count_crashes()) end
  local is_already_stopping = stored.token == token and string.find(stored.ending, "^stopping")
  if ending == "" or is_already_stopping then return stored.ending end
  return ending
end

local function update_record(stored)
  local new_stage = stage ~= "" and stage or stored.stage
  write_blame(shard, group, {
    id = id,
    token = token,
    stage = new_stage,
    ending = choose_ending(stored, new_stage),
    interruptions = tonumber(count) or stored.interruptions,
  })
end

local head = try_read("LINDEX", prefix .. ":q:" .. group, "0")
local is_head = head and string.sub(head, 1, ID_LENGTH) == id
local has_lease = is_head and try_read("GET", prefix .. ":lock:" .. group) == token
local stored = read_blame(shard, group)
if not stored or stored.id ~= id then stored = { stage = "", ending = "unknown", interruptions = 0 } end
local stored_error = redis.call("HGET", prefix .. ":errors", group)
local stored_details = stored_error and read_details() or ""

local has_error = error_text ~= ""
local may_write = has_lease or (is_head and has_error)
if may_write then
  if stage ~= "" or ending ~= "" or count ~= "" then update_record(stored) end
  if has_error then record_error(shard, group, error_text, nil, details) end
end
return { has_lease and 1 or 0, stored.stage, stored_error or "", stored_details, stored.ending, stored.interruptions }
