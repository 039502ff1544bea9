-- Remember failures whose messages were superseded or have expired, so that the checks still see them.
--
-- A streak is a run of failures at the head of a group: {first_ms, last_ms, label}. A label is a topic,
-- followed by the task's name for a task. Retries and delivery don't depend on these keys:
--   streak:<group>  "<id> <first_ms> <last_ms> <label>", the streak that a survivor has inherited. It only applies
--                   while that id is the head, so a success ends it without a write.
--   expiries        "<minute of the last failure> <label>" → first_ms, for messages that expired after failing
-- Both last 25 hours, to span two runs of a daily schedule.
--
-- An operator's action can reset a head's counters. `streak:<group>` is then just "<id> <first_ms>", for 30 days. Only
-- the summary of errors reads this form, because the checks give such a head a fresh start.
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

--@define keep_first_failure
-- Record when a group's head first failed, if it has. Call this before its `failures` entry is deleted or restarted.
--@include try_read
--@include record_first_failure
local function keep_first_failure(shard, group)
  local first_ms = string.match(try_read("HGET", shard.prefix .. ":failures", group) or "", " (%d+)$")
  -- A crash has no entry in `failures`.
  first_ms = first_ms or string.match(try_read("HGET", shard.prefix .. ":details", group) or "", "^%d+")
  local head = first_ms and try_read("LINDEX", shard.prefix .. ":q:" .. group, "0")
  if head then record_first_failure(shard, group, string.sub(head, 1, ID_LENGTH), first_ms) end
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
