-- Move messages to the dead-letter stream and validate its entries.

--@define dead_letter
-- dead_letter: move a group's head to the dead letters, with its error and counters, the traceback (from
-- `details`, see record_error; without them the one that is noted), and how often it was redriven. Returns
-- true. When the stream `dead` takes no more, writes nothing and returns false and the reason.
--@include get_failure_count
--@include get_parent_group
--@include get_width
--@include format_int
--@include delete_scheduled
local MAX_WITH_TRACEBACK = 10000

-- What only some dead letters have: {name, value, …}.
local function further_fields(shard, group, whole, id, details)
  local fields, width = {}, get_width(shard, whole)
  local function add(name, value)
    fields[#fields + 1], fields[#fields + 2] = name, value
  end
  if width then add("width", format_int(width)) end
  details = details or redis.pcall("HGET", shard.prefix .. ":details", group)
  local traceback = type(details) == "string" and string.match(details, "\n(.+)$")
  if traceback and redis.call("XLEN", shard.prefix .. ":dead") < MAX_WITH_TRACEBACK then add("traceback", traceback) end
  local redriven = redis.pcall("GET", shard.prefix .. ":redriven:" .. id)
  if type(redriven) == "string" then add("redriven", redriven) end
  return fields
end

local function dead_letter(shard, group, tier, reason, message, details)
  local prefix = shard.prefix
  local list = prefix .. ":q:" .. group
  local element = redis.call("LINDEX", list, 0)
  local whole = get_parent_group(group) or group
  local added = redis.pcall("XADD", prefix .. ":dead", "*",
    "group", whole, "tier", tier, "element", element, "reason", reason, "error", message,
    "deliveries", redis.call("HGET", prefix .. ":attempts", group) or "0",
    "failures", get_failure_count(shard, group),
    unpack(further_fields(shard, group, whole, string.sub(element, 1, 32), details)))
  if type(added) == "table" and added.err then return false, added.err end
  redis.call("LPOP", list)
  -- It may have been published with `hold`.
  if shard.size.held > 0 then delete_scheduled(shard, { string.sub(element, 1, 32) }) end
  return true
end

--@define dead_letter_remaining
-- dead_letter_remaining: dead-letter the messages that waited behind a dead-lettered head, if its group is
-- being dead-lettered: a hundred at most, within `shard.may_drop`, but at least one.
-- They are noted in `shard.dead_lettered` as group, id, ….
-- Returns whether the group was being dead-lettered, and has been put in line again.
-- Invariants: messages published after the head was dead-lettered stay.
--@include format_int
--@include increment
--@include format_score
--@include increment_stat
--@include has_flag
--@include try_read
--@include clear_head_state
--@include dead_letter
--@include decrement_doomed
--@include place_groups
local DEAD_LETTER_CHUNK_SIZE, DEAD_LETTER_RETRY_MS = 100, 1000

local function dead_letter_remaining(shard, group, tier)
  local prefix, list = shard.prefix, shard.prefix .. ":q:" .. group
  local note = has_flag(shard, "doomed") and redis.call("HGET", prefix .. ":doomed", group)
  local left = note and try_read("LLEN", list)
  if not left then return false end
  local count, behind = string.match(note, "^([1-9]%d*) (.*)$")
  if not count or left == 0 then -- only editing by hand can leave it so
    decrement_doomed(shard, group)
    return false
  end
  local is_fit, why = try_read("XLEN", prefix .. ":dead"), "WRONGKEY " .. prefix .. ":dead is no stream"
  local most, done = math.max(1, math.min(DEAD_LETTER_CHUNK_SIZE, shard.may_drop, tonumber(count), left)), 0
  shard.dead_lettered = shard.dead_lettered or {}
  while is_fit and done < most do
    local id = string.sub(redis.call("LINDEX", list, 0), 1, 32)
    is_fit, why = dead_letter(shard, group, tier, "group", "it waited behind message " .. behind)
    if is_fit then
      done = done + 1
      table.insert(shard.dead_lettered, group)
      table.insert(shard.dead_lettered, id)
      clear_head_state(shard, { group })
    end
  end
  if done == 0 then
    redis.call("HSET", prefix .. ":errors", group, why)
    redis.call("ZADD", prefix .. ":ready:" .. tier, "XX", format_int(shard.now_ms + DEAD_LETTER_RETRY_MS), group)
    return true
  end
  decrement_doomed(shard, group, done < left and done or nil) -- with none left it ends, whatever the count
  shard.may_drop = shard.may_drop - done
  place_groups(shard, { { group, tier, format_score(shard.now), left - done } })
  increment(prefix .. ":backlog", tier, format_int(-done))
  increment_stat(shard, "dead", done)
  return true
end

--@define decrement_doomed
-- decrement_doomed: note that `gone` messages have left a group that is being dead-lettered. With
-- the last of them, or without a number, the dead-lettering ends.
-- `position` is where a single message stood, 1 for the head. Messages published since the group's
-- head was dead-lettered stand further back, and do not count.
--@include format_int
--@include has_flag
--@include set_flag
local function decrement_doomed(shard, group, gone, position)
  local key = shard.prefix .. ":doomed"
  local note = has_flag(shard, "doomed") and redis.call("HGET", key, group)
  if not note then return end
  local count, behind = string.match(note, "^(%d+) (.*)$")
  count = tonumber(count) or 0
  if position and position > count then return end
  if gone and gone < count then
    redis.call("HSET", key, group, format_int(count - gone) .. " " .. behind)
    return
  end
  redis.call("HDEL", key, group)
  if redis.call("HLEN", key) == 0 then set_flag(shard, "doomed", false) end
end

--@define is_dead_letter
-- is_dead_letter: whether an entry of the stream `dead` has the fields that `redrive` needs.
local function is_dead_letter(fields)
  return (fields.group or "") ~= "" and fields.element and string.find(fields.tier or "", "^[0-4]$") ~= nil
end
