-- pack: take the next piece of the groups that leave for another shard out of this one, into a parcel.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] delivered  integer  the number of the last parcel that `unpack` has taken, or 0
-- ARGV[2] offset     integer  how many groups to pass over, as they are still leased
-- ARGV[3] pause_leased      0 | 1    whether a leased group is kept from its next lease
-- ARGV[4] replicated 0 | 1    whether a group is marked as drained one parcel before it leaves, see whereabouts
-- Reply {groups that are still to leave, how many of the next ones are leased, number of the parcel, shard that it
--   is for, {word, …}}; the words are the rows that `unpack` takes, and none if there is nothing to send now;
--   -1 groups if they have to be listed first
-- Invariants: there is one parcel, which is returned until it is delivered. A hundred groups at a time are not claimed
-- any more; each goes once its lease has ended. Publishers append here until all of it has arrived, and wait only
-- while its last piece is under way, at most a second per parcel.
--@include open_shard
--@include format_int
--@include set_flag
--@include get_subgroups
--@include is_token
--@include is_scheduled_due
--@lazy promote_before_publish
--@include mark_dead_letters
--@include pack_group
--@include get_primary_id
local AT_ONCE, CLOSED_MS, MAX_WORDS, MAX_BYTES = 100, 1000, 3000, 4194304
local shard = open_shard(KEYS[1], { "prio", "holders", "paused", "fence", "dead", "scheduled", "scheduled:data",
  "leaving", "moving", "move", "parcel", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, leased = shard.prefix, 0
local leaving, moving, move, key = prefix .. ":leaving", prefix .. ":moving", prefix .. ":move", prefix .. ":parcel"
local primary = ARGV[4] == "1" and get_primary_id()
local number, target = unpack(redis.call("HMGET", move, "parcel", "target"))
if shard.move.is_listing then return { -1, 0, "0", "0", {} } end

-- Each row is stored before what it stands for is deleted, so that an error loses nothing.
local parcel = { words = 0, bytes = 0, ids = {} }
function parcel.add(...)
  parcel.words = redis.call("RPUSH", key, format_int(select("#", ...)), ...)
  for _, word in ipairs({ ... }) do parcel.bytes = parcel.bytes + #word end
end
function parcel.has_room() return parcel.words < MAX_WORDS and parcel.bytes < MAX_BYTES end

local function is_in_flight(group)
  for _, started in ipairs(get_subgroups(shard, group, "1")) do
    if redis.call("EXISTS", prefix .. ":lock:" .. started) == 1 then return true end
  end
  return redis.call("EXISTS", prefix .. ":lock:" .. group) == 1
end

local function send_on(group)
  if is_in_flight(group) then
    leased = leased + 1
    return ARGV[3] == "1" and redis.call("HSET", moving, group, "leased")
  end
  local has_begun = tonumber(redis.call("HGET", moving, group) or "")
  redis.call("HSET", moving, group, "0")
  parcel.add("arriving", group, is_token(shard, shard.size.fence or "") and shard.size.fence or "0")
  local before = parcel.words
  local is_packed = pack_group(shard, parcel, group)
  if not is_packed and parcel.words == before then return end
  local was_drained = redis.call("HDEL", move, "drained " .. group) == 1
  if not is_packed then return end
  local is_drained = has_begun and parcel.words == before
  if not is_drained or (primary and not was_drained) then
    if is_drained then redis.call("HSET", move, "drained " .. group, primary) end
    return redis.call("HSET", moving, group, format_int(shard.now_ms + CLOSED_MS))
  end
  parcel.add("arrived", group)
  redis.call("HDEL", moving, group)
  redis.call("ZREM", leaving, group)
end

local function fill()
  local found = redis.call("ZRANGE", leaving, ARGV[2], format_int(tonumber(ARGV[2]) + AT_ONCE - 1), "WITHSCORES")
  if #found == 0 or (is_scheduled_due(shard) and promote_before_publish(shard)) or not mark_dead_letters(shard) then return end
  -- By the clock, so that a primary that has missed the last parcels does not use their numbers again.
  number, target = format_int(math.max(shard.now_us, tonumber(number or "0") + 1)), format_int(tonumber(found[2]))
  redis.call("HSET", move, "parcel", number, "target", target)
  set_flag(shard, "moving", true)
  for at = 1, #found, 2 do
    if found[at + 1] == found[2] and parcel.has_room() then send_on(found[at]) end
  end
  set_flag(shard, "moving", redis.call("HLEN", moving) > 0)
end

if shard.size.parcel == 0 or number == ARGV[1] then
  redis.call("DEL", key)
  fill()
  redis.call("HSET", move, "ids", table.concat(parcel.ids, " "))
end
return { redis.call("ZCARD", leaving), leased, number or "0", target or "0",
  redis.call("LRANGE", key, "0", format_int(2 * MAX_WORDS)) }
