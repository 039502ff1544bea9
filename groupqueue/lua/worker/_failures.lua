-- Record the failures and errors of a group's head.
--
-- Each of these hashes is keyed by group, and clear_head_state deletes the entries when the head leaves:
--   failures   "<count> <time of the first>"
--   outages    the same, for the failures that were transient errors
--   errors     the text of the last error
--   details    "<time> <topic>\n<traceback>" of that error
--   unhandled  "<time> <reason>" while the group waits for a handler or a paused topic

--@define increment_failures
-- Increment a group's "<count> <time of the first>" in a hash, and return that time. An entry that is older than
-- `min_since_ms` starts again.
--@include format_int
local function increment_failures(shard, key, group, min_since_ms)
  -- Use pcall because `outages` is not type-checked and the script has already written.
  local stored = redis.pcall("HGET", key, group)
  if type(stored) ~= "string" then stored = "" end
  local count, since = string.match(stored, "^(%d+) (%d+)$")
  if not since or tonumber(since) < min_since_ms then
    count = "0"
    since = format_int(shard.now_ms)
  end
  redis.pcall("HSET", key, group, format_int(tonumber(count) + 1) .. " " .. since)
  return tonumber(since)
end

--@define record_failure
-- Count a failure of a group's head and return the time of its first failure.
--@include increment_failures
local function record_failure(shard, group)
  shard.size.failures = math.max(shard.size.failures, 1) -- clear_head_state skips a hash whose size is 0.
  local min_since_ms = 0 -- The count never starts again.
  return increment_failures(shard, shard.prefix .. ":failures", group, min_since_ms)
end

--@define record_outage
-- Count a transient error of a group's head. A version 0.1 worker may have left the count of an earlier head behind,
-- so the count restarts if it began before this head's first failure.
--@include increment_failures
local function record_outage(shard, group, first_failure_ms)
  increment_failures(shard, shard.prefix .. ":outages", group, first_failure_ms)
end

--@define get_failure_count
-- Return the failure count of a group's head as a string.
local function get_failure_count(shard, group)
  return string.match(redis.call("HGET", shard.prefix .. ":failures", group) or "", "^%d+") or "0"
end

--@define record_error
-- Store the last error of a group's head. If `topic` is given, also record when the group started waiting for
-- a handler of that topic. The optional `details` are the topic and traceback; the number of stored
-- tracebacks is capped.
--@include format_int
--@include record_unhandled
--@lazy get_innermost_frame
local MAX_TRACEBACKS = 10000

local function record_details(shard, group, details)
  local key = shard.prefix .. ":details"
  -- Use pcall because `details` is not type-checked and the script has already written.
  local count = redis.pcall("HLEN", key)
  if type(count) == "number" and count >= MAX_TRACEBACKS then
    -- Keep only the topic and the last frame, by which errors are grouped.
    local topic = string.match(details, "^[^\n]*")
    local innermost_frame = get_innermost_frame(details)
    details = topic
    if innermost_frame then details = topic .. "\n" .. innermost_frame end
  end
  redis.pcall("HSET", key, group, format_int(shard.now_ms) .. " " .. details)
end

local function record_error(shard, group, text, topic, details)
  if (details or "") ~= "" then record_details(shard, group, details) end
  local added = redis.call("HSET", shard.prefix .. ":errors", group, text)
  shard.size.errors = math.max(shard.size.errors, 1) -- clear_head_state skips a hash whose size is 0.
  if topic then
    record_unhandled(shard, group, topic)
  elseif added == 0 then -- The error has replaced an earlier error, which may have been the lack of a handler.
    redis.pcall("HDEL", shard.prefix .. ":unhandled", group)
  end
end

--@define get_innermost_frame
-- Return the line of a traceback's last frame, or nil. It is all that get_error_origin needs.
local function get_innermost_frame(traceback)
  return string.match(traceback, '^.*(  File "[^\n]*)')
end

--@define record_unhandled
-- Record what a parked group is waiting for, keeping the time at which it began to wait.
--@include format_int
local function record_unhandled(shard, group, reason)
  local key = shard.prefix .. ":unhandled"
  local stored = redis.pcall("HGET", key, group)
  local since = type(stored) == "string" and string.match(stored, "^%d+")
  if not since then since = format_int(shard.now_ms) end
  redis.pcall("HSET", key, group, since .. " " .. reason)
end
