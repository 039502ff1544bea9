-- Remember failures whose messages were superseded or have expired, so that the checks still see them.
--
-- A streak is a run of failures at the head of a group: {first_ms, last_ms, label}. A label is a topic,
-- followed by the task's name for a task. Retries and delivery don't depend on these keys:
--   streak:<group>  "<id> <first_ms> <last_ms> <label>", the streak that a survivor has inherited. It only applies
--                   while that id is the head, so a success ends it without a write.
--   expiries        "<minute of the last failure> <label>" → first_ms, for messages that expired after failing
-- Both last 25 hours, to span two runs of a daily schedule.
--
-- For an hour, `work:0` has each label's latest such message: label → "<time in ms> <id> <group>\255<error>".
-- It has the name of an unused minute's metrics, because the audit of earlier releases would report a new name.
--
-- An operator's action can reset a head's counters. `streak:<group>` is then just "<id> <first_ms>", for 30 days. Only
-- the summary of errors reads this form, because the checks give such a head a fresh start. If the head can
-- expire, `streak:<id>.error` also keeps "<label>\n<error>" for 25 hours.
--@const STREAK_TTL_SECONDS "90000"

--@define read_inherited_streak
-- Return the streak that a head has inherited from the messages that it superseded, or nil.
--@include try_read
local function read_inherited_streak(shard, group, head)
  local stored = try_read("GET", shard.prefix .. ":streak:" .. group) or ""
  local id, first_ms, last_ms, label = string.match(stored, "^(%x+) (%d+) (%d+) (.*)$")
  if id ~= string.sub(head, 1, ID_LENGTH) then return nil end
  return { first_ms = tonumber(first_ms), last_ms = tonumber(last_ms), label = label }
end

--@define read_streak
-- Return the streak of a head, including its own failures, or nil. Call this before clear_head_state.
--@include try_read
--@include read_inherited_streak
local function read_streak(shard, group, head)
  local inherited = read_inherited_streak(shard, group, head)
  local details = shard.size.errors > 0 and try_read("HGET", shard.prefix .. ":details", group)
  local last_ms, label = string.match(details or "", "^(%d+) ([^\n]*)")
  if not last_ms then return inherited end

  local failures = try_read("HGET", shard.prefix .. ":failures", group) or ""
  local first_ms = inherited and inherited.first_ms or string.match(failures, " (%d+)$")
  -- A timeout has no entry in `failures`. Its call hung long before it failed, so count from the publication.
  first_ms = first_ms or string.match(string.sub(head, PUBLISHED_START, PUBLISHED_END), "^%d+$") or last_ms
  return { first_ms = tonumber(first_ms), last_ms = tonumber(last_ms), label = label }
end

--@define inherit_streak
-- Pass the streak of a superseded head to its survivor. Return the time of the first failure, or nil.
--@include format_int
--@include read_streak
local function inherit_streak(shard, group, head, survivor_id)
  local streak = read_streak(shard, group, head)
  if not streak then return nil end
  local fields = { survivor_id, format_int(streak.first_ms), format_int(streak.last_ms), streak.label }
  redis.call("SET", shard.prefix .. ":streak:" .. group, table.concat(fields, " "), "EX", STREAK_TTL_SECONDS)
  return streak.first_ms
end

--@define record_first_failure
-- Record when the message `id` first failed, unless the group has a streak for it already.
--@include try_read
local FIRST_FAILURE_TTL_SECONDS = "2592000"

local function record_first_failure(shard, group, id, first_ms)
  local key = shard.prefix .. ":streak:" .. group
  local stored = try_read("GET", key) or ""
  local stored_id, stored_ms, rest = string.match(stored, "^(%x+) (%d+)(.*)$")
  if stored_id == id then
    local is_inherited = rest ~= ""
    if is_inherited then return end
    first_ms = stored_ms
  end
  redis.call("SET", key, id .. " " .. first_ms, "EX", FIRST_FAILURE_TTL_SECONDS)
end

--@define read_last_error
-- Return the label and last error of the head `id`, even if an operator has resumed it, or nil if it hasn't failed.
--@include try_read
local function read_last_error(shard, group, id)
  local last_error = try_read("HGET", shard.prefix .. ":errors", group)
  if not last_error then
    local kept = try_read("GET", shard.prefix .. ":streak:" .. id .. ".error")
    return string.match(kept or "", "^([^\n]*)\n(.*)$")
  end
  local details = try_read("HGET", shard.prefix .. ":details", group)
  return string.match(details or "", "^%d+ ([^\n]*)") or "", last_error
end

--@define keep_first_failure
-- Record when a group's head first failed, if it has. Call this before its `failures` entry is deleted or restarted.
-- Also keep the error of a head that can expire, because it may be dropped before its next attempt.
--@include try_read
--@include record_first_failure
--@include read_last_error
local function keep_first_failure(shard, group)
  local first_ms = string.match(try_read("HGET", shard.prefix .. ":failures", group) or "", " (%d+)$")
  -- A crash has no entry in `failures`.
  first_ms = first_ms or string.match(try_read("HGET", shard.prefix .. ":details", group) or "", "^%d+")
  local head = first_ms and try_read("LINDEX", shard.prefix .. ":q:" .. group, "0")
  if not head then return end
  local id = string.sub(head, 1, ID_LENGTH)
  record_first_failure(shard, group, id, first_ms)
  if string.sub(head, EXPIRES_START, HEADER_LENGTH) == NO_EXPIRY then return end
  local label, last_error = read_last_error(shard, group, id)
  if not last_error then return end
  redis.call("SET", shard.prefix .. ":streak:" .. id .. ".error", label .. "\n" .. last_error, "EX", STREAK_TTL_SECONDS)
end

--@define record_expired_streak
-- Record the streak of a head that has expired, if it has one.
--@include format_int
--@include try_read
--@include read_streak
local MAX_EXPIRIES = 2000

local function record_expired_streak(shard, group, head)
  local key = shard.prefix .. ":expiries"
  local streak = read_streak(shard, group, head)
  if not streak or not try_read("ZCARD", key) then return end -- A wrong type is left for the audit to report.
  local member = format_int(math.floor(streak.last_ms / 60000)) .. " " .. streak.label
  redis.call("ZADD", key, "LT", format_int(streak.first_ms), member)
  if redis.call("ZCARD", key) > MAX_EXPIRIES then
    local oldest = redis.call("ZRANGE", key, "0", "0")[1]
    redis.call("ZREM", key, oldest)
  end
  redis.call("EXPIRE", key, STREAK_TTL_SECONDS)
end

--@define record_expired_error
-- Record and return the last error of a head that has expired, or return nil if it hasn't failed.
--@include format_int
--@include try_read
--@include get_parent_group
--@include read_last_error
local MAX_EXPIRED_LABELS = 100
local EXPIRED_TTL_SECONDS = "3600"

local function record_expired_error(shard, group, head)
  local id = string.sub(head, 1, ID_LENGTH)
  local label, last_error = read_last_error(shard, group, id)
  if not last_error then return nil end
  local key = shard.prefix .. ":work:0"
  local count = try_read("HLEN", key)
  if not count then return last_error end -- A wrong type is left for the audit to report.
  if count >= MAX_EXPIRED_LABELS and redis.call("HEXISTS", key, label) == 0 then redis.call("DEL", key) end
  local fields = { format_int(shard.now_ms), id, get_parent_group(group) or group }
  redis.call("HSET", key, label, table.concat(fields, " ") .. "\255" .. last_error)
  redis.call("EXPIRE", key, EXPIRED_TTL_SECONDS)
  return last_error
end
