-- Restart the time limits of failing messages after an operator has prevented their attempts.
--
-- A retry policy can limit the time since a message first failed. Without a restart, a pause longer than that limit
-- would exhaust the message at its next failure. A resume can affect any number of messages, so it only stores its
-- time in `resumed:<name>`, and each message applies that time when it is next claimed.

--@define record_resume
-- Record the end of a stop ("S"), a topic's pause ("N<topic>") or a group's pause ("P<group>").
--@include format_int
local RESUME_TTL_SECONDS = "604800" -- One week.

local function record_resume(shard, name)
  -- Only failing messages need the record. During resharding, such a message may be on its way to this shard.
  if not shard.move and redis.call("EXISTS", shard.prefix .. ":failures") == 0 then return end
  redis.call("SET", shard.prefix .. ":resumed:" .. name, format_int(shard.now_ms), "EX", RESUME_TTL_SECONDS)
end

--@define read_failures
-- Return a head's `failures` entry, followed by its `outages` entry if it has one, or "0" if it hasn't failed. Each
-- entry is "<count> <time of the first>". A time before the head's last resume is replaced with the time of that
-- resume, both in the result and in Redis. `outages` only counts the failures that were transient errors.
--@include format_int
--@include try_read
--@include get_parent_group
--@lazy keep_first_failure
local MAX_RESUME_KEYS = 4 -- For the queue, the group, the topic and the task. A corrupt label could add more.

-- Return when the queue, a group, or the topic or task of the group's head was last resumed, or 0.
local function get_resumed_ms(shard, group)
  local key_prefix = shard.prefix .. ":resumed:"
  local queue_key = key_prefix .. CONTROL_STOP
  local group_key = key_prefix .. CONTROL_PAUSE .. (get_parent_group(group) or group)
  local keys = { queue_key, group_key }
  -- The details start with "<ms> <label>". A label is "<topic>" or "<topic>\31<task>", and either name can be paused.
  local details = try_read("HGET", shard.prefix .. ":details", group) or ""
  local label = string.match(details, "^%d+ ([^\n]*)") or ""
  for name in string.gmatch(label, "[^\31]+") do
    if #keys < MAX_RESUME_KEYS then keys[#keys + 1] = key_prefix .. CONTROL_TOPIC_PAUSE .. name end
  end
  local latest_ms = 0
  for _, stored in ipairs(redis.call("MGET", unpack(keys))) do
    if stored and string.find(stored, "^%d+$") then latest_ms = math.max(latest_ms, tonumber(stored)) end
  end
  return math.min(latest_ms, shard.now_ms) -- The clock may have moved backwards.
end

local function read_failures(shard, group)
  local failures_key = shard.prefix .. ":failures"
  local failures = try_read("HGET", failures_key, group) or ""
  local failure_count, first_failure_ms = string.match(failures, "^(%d+) (%d+)$")
  if not failure_count then return "0" end
  local resumed_ms = get_resumed_ms(shard, group)
  if tonumber(first_failure_ms) < resumed_ms then
    keep_first_failure(shard, group)
    failures = failure_count .. " " .. format_int(resumed_ms)
    redis.call("HSET", failures_key, group, failures)
  end

  local outages_key = shard.prefix .. ":outages"
  local outages = try_read("HGET", outages_key, group) or ""
  local outage_count, first_outage_ms = string.match(outages, "^(%d+) (%d+)$")
  if not outage_count then return failures end
  -- An entry from before the first failure is left over from an earlier head; see record_outage.
  if tonumber(first_outage_ms) < tonumber(first_failure_ms) then return failures end
  if tonumber(first_outage_ms) < resumed_ms then
    outages = outage_count .. " " .. format_int(resumed_ms)
    redis.call("HSET", outages_key, group, outages)
  end
  return failures .. " " .. outages
end
