-- End leases and record their outcomes.

--@define settle
-- settle: end leases whose token is still the group's, and whose message is still its head.
-- Takes {{number (its own), outcome, group, token, id, done, together, value, error, details}, …}:
--   outcome  ack | retry | release | dead | dead_group | halt
--   together how many messages the lease has, if several; -1 for one that goes alone after a crash
--            (see extend_batch); else nil
--   done     with `together`: how many messages are finished, from the head on; for another outcome
--            than ack, the next one is what the outcome is about
--   value    retry, release: delay in ms; dead, dead_group, halt: the reason. A retry may add "outage", for
--            trouble outside, and a release the topic for which its worker has no handler
--   error    the error's text, for operators; "" for a release without one
--   details  the message's topic and, on the next lines, the traceback; "" or nil for neither
-- If `is_strict`, a group's key of another type is an error; if not, that settlement is stale and the
-- others go on.
-- Returns a flat list of word, messages left: "ok" | "stale" | "moved".
-- Everything is checked before the first write; a group settles once per call.
--@include format_int
--@include increment
--@include format_score
--@include increment_stat
--@include read
--@include try_read
--@include get_tier
--@include clear_head_state
--@include end_leases
--@lazy ack_batch_prefix
--@lazy settle_unacked
local COUNTERS = { ack = "acked", retry = "retried", release = "released", dead = "dead",
  dead_group = "dead", halt = "halted" }

-- The words for all settlements, and those to carry out: their token and the head's id are right.
local function checked(shard, settlements, is_strict)
  local read_key = is_strict and read or try_read
  local words, accepted, groups, locks, seen = {}, {}, {}, {}, {}
  local list, lock = shard.prefix .. ":q:", shard.prefix .. ":lock:"
  for number, s in ipairs(settlements) do locks[number] = lock .. s.group end
  local tokens = locks[2] and redis.call("MGET", unpack(locks)) or { locks[1] and read_key("GET", locks[1]) }
  for number, s in ipairs(settlements) do
    local word, group, head = "stale", s.group, nil
    s.list = list .. group
    if tokens[number] == s.token and not seen[group] then
      head, word = read_key("LINDEX", s.list, "0"), "moved"
    end
    words[number * 2 - 1], words[number * 2] = word, 0
    if s.outcome == "dead" or s.outcome == "dead_group" then
      read("XLEN", shard.prefix .. ":dead")
      if s.outcome == "dead_group" then read("HLEN", shard.prefix .. ":doomed") end
    end
    if head and string.sub(head, 1, 32) == s.id then
      seen[group] = true
      accepted[#accepted + 1], groups[#groups + 1] = s, group
    end
  end
  if #groups > 0 then
    local tiers = read("HMGET", shard.prefix .. ":prio", unpack(groups))
    shard.knows_tiers = true
    for index, s in ipairs(accepted) do s.tier = get_tier(shard, s.group, tiers[index]) end
  end
  return words, accepted
end

local function settle(shard, settlements, is_strict)
  local words, accepted = checked(shard, settlements, is_strict)
  local rows, heads, tallies, removed = {}, {}, {}, {}
  local function count(counter, number) tallies[counter] = (tallies[counter] or 0) + number end
  -- Groups that are settled together are due in the order given, a µs apart, all before now. So a
  -- started message goes before the waiting ones of its wide group, see offer_slot.
  local first = shard.now - (#accepted + 1) / 1000
  for index, s in ipairs(accepted) do
    s.now = first + index / 1000
    local finished, gone, due = 0, 1, s.now
    if s.together then finished, gone = ack_batch_prefix(shard, s), tonumber(s.done) end
    if s.outcome ~= "ack" then
      gone, due = settle_unacked(shard, s)
    elseif gone == 1 then
      redis.call("LPOP", s.list)
    else
      redis.call("LPOP", s.list, s.done)
    end
    local left, number = redis.call("LLEN", s.list), s.number
    rows[index] = { s.group, s.tier, format_score(due), left }
    words[number * 2 - 1], words[number * 2] = "ok", left
    if gone > 0 then heads[#heads + 1] = s.group end
    if gone + finished > 0 then removed[s.tier] = (removed[s.tier] or 0) + gone + finished end
    count(COUNTERS[s.outcome], gone > 1 and gone or 1)
    if s.together then
      count("acked", finished)
      -- The other messages of the lease are handed back.
      local begun = tonumber(s.done) + (s.outcome == "ack" and 0 or 1)
      count("released", math.max(0, tonumber(s.together) - begun))
    end
  end
  clear_head_state(shard, heads)
  end_leases(shard, rows)
  for tier, gone in pairs(removed) do
    increment(shard.prefix .. ":backlog", tier, format_int(-gone))
  end
  for counter, counted in pairs(tallies) do increment_stat(shard, counter, counted) end
  return words
end

--@define settle_unacked
-- settle_unacked: settle a head with another outcome than ack; see settle. Returns how many messages
-- left the group, and when the group is due again.
--@include format_int
--@include decrement_deliveries
--@include record_failure
--@include record_error
--@include try_read
--@include set_flag
--@include dead_letter
--@include get_parent_group
local outcomes = {}

function outcomes.retry(shard, s)
  local delay_ms, kind = string.match(s.value, "^(%d+) ?(.*)$")
  local first_ms = record_failure(shard, s.group)
  if kind == "outage" then record_failure(shard, s.group, first_ms) end
  record_error(shard, s.group, s.error, nil, s.details)
  return 0, s.now + tonumber(delay_ms)
end

function outcomes.release(shard, s)
  local delay_ms, topic = string.match(s.value, "^(%d+) ?(.*)$")
  decrement_deliveries(shard, s.group)
  if s.error ~= "" then record_error(shard, s.group, s.error, topic ~= "" and topic) end
  return 0, s.now + tonumber(delay_ms)
end

-- A head that is given up because its handler failed has one failure more. One that is given up
-- because its workers crashed (the reason "poison") has not.
local function count_last_failure(shard, s)
  if s.value ~= "poison" then record_failure(shard, s.group) end
end

-- Lets a group wait until an operator resumes it.
local function halt_group(shard, s)
  -- If an operator paused the group during the lease, that stays noted behind the halt.
  local paused = shard.size.paused > 0 and redis.call("HGET", shard.prefix .. ":paused", s.group)
  redis.call("HSET", shard.prefix .. ":paused", s.group,
    "halted " .. format_int(shard.now_ms) .. " " .. s.value .. (paused and "\n" .. paused or ""))
  record_error(shard, s.group, s.error, nil, s.details)
  shard.size.paused = 1
  return 0, s.now
end

function outcomes.halt(shard, s)
  count_last_failure(shard, s)
  return halt_group(shard, s)
end

function outcomes.dead(shard, s)
  count_last_failure(shard, s)
  local is_aside, why = dead_letter(shard, s.group, s.tier, s.value, s.error, s.details)
  if is_aside then return 1, s.now end
  -- The dead letters take no more: halt the group. So the message is not lost or overtaken, and
  -- operators see why.
  s.outcome, s.error = "halt", why .. "; " .. s.error
  return halt_group(shard, s)
end

-- The messages behind the head follow it. There may be any number of them, so the next claims
-- dead-letter them, a hundred at a time.
function outcomes.dead_group(shard, s)
  -- Not s.id, which is the lease's head: in a batch others went before it.
  local id = string.sub(redis.call("LINDEX", shard.prefix .. ":q:" .. s.group, 0), 1, 32)
  local gone, due = outcomes.dead(shard, s)
  if gone == 0 then return gone, due end
  local whole = get_parent_group(s.group) or s.group
  local left = try_read("LLEN", shard.prefix .. ":q:" .. whole) or 0
  if left > 0 then
    redis.call("HSET", shard.prefix .. ":doomed", whole, format_int(left) .. " " .. id)
    set_flag(shard, "doomed", true)
  end
  return 1, s.now
end

local function settle_unacked(shard, s)
  return outcomes[s.outcome](shard, s)
end

--@define end_leases
-- end_leases: the one way in which a lease ends: its lock goes and its group is put in line, in
-- one step. Takes rows as place_groups does.
--@include place_groups
local function end_leases(shard, rows)
  if #rows == 0 then return end
  local locks, groups = {}, {}
  for index, row in ipairs(rows) do
    groups[index] = row[1]
    locks[index] = shard.prefix .. ":lock:" .. row[1]
  end
  redis.call("DEL", unpack(locks))
  redis.call("HDEL", shard.prefix .. ":holders", unpack(groups))
  place_groups(shard, rows)
end

--@define ack_batch_prefix
-- ack_batch_prefix: of a lease of several messages, finish those before the one that the settlement is
-- about; see settle. That one becomes the head, with one delivery. Returns how many messages left the
-- group.
--@include format_int
--@include try_read
--@include clear_head_state
local function ack_batch_prefix(shard, s)
  local note, gone = shard.prefix .. ":batch:" .. s.group, tonumber(s.done)
  -- After a crash the messages go alone; each that is acknowledged leaves one less to go so.
  local left = s.together == "-1" and -(tonumber(try_read("GET", note) or "") or 0) or 0
  if s.outcome == "ack" then left = left - 1 end
  if left > 0 and s.outcome ~= "dead" and s.outcome ~= "dead_group" then
    redis.call("SET", note, format_int(-left), "KEEPTTL")
  else
    redis.call("DEL", note)
  end
  if s.outcome == "ack" or gone == 0 then return 0 end
  redis.call("LPOP", shard.prefix .. ":q:" .. s.group, s.done)
  clear_head_state(shard, { s.group })
  redis.call("HSET", shard.prefix .. ":attempts", s.group, "1")
  return gone
end

--@define get_batch_size
-- get_batch_size: how many messages a group's lease has; see extend_batch. `batch:<group>` counts only
-- if it names the lease's token: it may be left from a worker that crashed.
--@include try_read
local function get_batch_size(shard, group)
  local note = try_read("GET", shard.prefix .. ":batch:" .. group) or ""
  local together, token = string.match(note, "^([1-9]%d*) (%d+)$")
  if not together or try_read("GET", shard.prefix .. ":lock:" .. group) ~= token then return 1 end
  return tonumber(together)
end

--@define release_leases
-- release_leases: end leases whose deliveries do not count; of a lease of several messages, none does.
-- Takes rows as place_groups does.
--@include increment_stat
--@include decrement_deliveries
--@include get_batch_size
--@include end_leases
local ENDED_AT_ONCE = 400

local function release_leases(shard, rows)
  local ending, messages = {}, 0
  for index, row in ipairs(rows) do
    decrement_deliveries(shard, row[1])
    local together = get_batch_size(shard, row[1])
    if together > 1 then redis.call("DEL", shard.prefix .. ":batch:" .. row[1]) end
    messages = messages + together
    ending[#ending + 1] = row
    if #ending == ENDED_AT_ONCE or index == #rows then
      end_leases(shard, ending)
      ending = {}
    end
  end
  increment_stat(shard, "released", messages)
end

--@define decrement_deliveries
-- uncount: take back the last delivery of a group's head, as if it had not been delivered.
local function decrement_deliveries(shard, group)
  local left = redis.pcall("HINCRBY", shard.prefix .. ":attempts", group, -1)
  if type(left) == "table" or left <= 0 then -- a table is an error: the field was edited by hand
    redis.call("HDEL", shard.prefix .. ":attempts", group)
  end
end

--@define record_failure
-- record_failure: count a failure of a group's head, and keep the moment of the first one, which is returned.
-- With `first_ms`, that moment, it is counted as trouble outside: that has a count of its own, `outages`,
-- beside that of all failures.
--@include format_int
local function record_failure(shard, group, first_ms)
  local key = shard.prefix .. (first_ms and ":outages" or ":failures")
  local noted = redis.pcall("HGET", key, group)
  local count, since = string.match(type(noted) == "string" and noted or "", "^(%d+) (%d+)$")
  -- A worker of release 0.1 has left the outages of an earlier head.
  if first_ms and since and tonumber(since) < tonumber(first_ms) then count, since = nil, nil end
  since = since or format_int(shard.now_ms)
  -- pcall, since no script checks the type of `outages`, and this must not end half-way.
  redis.pcall("HSET", key, group, format_int((tonumber(count) or 0) + 1) .. " " .. since)
  if not first_ms then shard.size.failures = math.max(shard.size.failures, 1) end
  return since
end

--@define get_failure_count
-- get_failure_count: how many failures a group's head has had, as text.
local function get_failure_count(shard, group)
  return string.match(redis.call("HGET", shard.prefix .. ":failures", group) or "", "^%d+") or "0"
end

--@define record_error
-- record_error: keep the last error of a group's head, for operators, and since when it waits for a worker
-- that has a handler of its `topic`, if that is the error. `details` are the head's topic and, on the next
-- lines, the traceback, if the worker has told them; only so many tracebacks are kept.
--@include format_int
local MAX_TRACEBACKS = 10000

local function note_details(shard, group, details)
  local key = shard.prefix .. ":details"
  -- pcall, since no script checks its type, and this must not end half-way.
  local kept = redis.pcall("HLEN", key)
  if type(kept) == "number" and kept >= MAX_TRACEBACKS then details = string.match(details, "^[^\n]*") end
  redis.pcall("HSET", key, group, format_int(shard.now_ms) .. " " .. details)
end

local function record_error(shard, group, text, topic, details)
  if (details or "") ~= "" then note_details(shard, group, details) end
  local is_first = redis.call("HSET", shard.prefix .. ":errors", group, text) == 1
  shard.size.errors = math.max(shard.size.errors, 1)
  local key = shard.prefix .. ":unhandled"
  if not topic then return is_first or redis.pcall("HDEL", key, group) end
  local noted = redis.pcall("HGET", key, group)
  local since = type(noted) == "string" and string.match(noted, "^%d+") or format_int(shard.now_ms)
  redis.pcall("HSET", key, group, since .. " " .. topic)
end
