-- Keep evidence about the crashes and interruptions of a group's head.
-- `blame:<group>` is "<message id> <token> <stage>/<ending>/<interruptions>"; see worker/blame.py. It outlives its
-- lease, so that the next worker can read it.

--@define read_blame
-- Return a group's record, or nil. A corrupt id may contain spaces.
--@include try_read
local function read_blame(shard, group)
  local id, token, text = string.match(try_read("GET", shard.prefix .. ":blame:" .. group) or "", "^(.*) (%d+) (%S+)$")
  if not id then return nil end
  local stage, ending, count = string.match(text, "^(.*)/(.*)/(%d%d?%d?%d?)$")
  if not stage then -- An earlier release stored only a stage, or a count in its place.
    count = string.match(text, "^interrupted%-(%d)$")
    stage, ending = count == "1" and "" or count and "quarantined" or text, "unknown"
  end
  return { id = id, token = token, stage = stage, ending = ending, count = tonumber(count or "0") }
end

--@define write_blame
-- Replace a group's record.
--@include format_int
local BLAME_TTL_MS = "604800000" -- One week.

local function write_blame(shard, group, record)
  redis.call("SET", shard.prefix .. ":blame:" .. group, record.id .. " " .. record.token .. " " .. record.stage .. "/"
    .. record.ending .. "/" .. format_int(math.min(record.count, 9999)), "PX", BLAME_TTL_MS)
end

--@define clear_blame
-- Delete a group's record if it was written under `token`, which defaults to that of the current lease.
--@include try_read
--@include read_blame
local function clear_blame(shard, group, token)
  local record = read_blame(shard, group)
  if record and record.token == (token or try_read("GET", shard.prefix .. ":lock:" .. group)) then
    redis.call("DEL", shard.prefix .. ":blame:" .. group)
  end
end

--@define end_blame
-- Delete the record of an isolated message that is being settled. If its lease recorded a stage and is given back
-- unstarted, keep the message quarantined instead.
--@include read_blame
--@include write_blame
local function end_blame(shard, settlement)
  local record = read_blame(shard, settlement.group)
  if record and record.token == settlement.token and settlement.outcome == "release"
    and string.find(settlement.value, "^at ") then
    record.stage, record.ending = record.stage ~= "" and "quarantined" or "", "unknown"
    return write_blame(shard, settlement.group, record)
  end
  redis.call("DEL", shard.prefix .. ":blame:" .. settlement.group)
end

--@define move_blame
-- Move a group's record to the subgroup in which its head starts.
--@include read_blame
--@include write_blame
local function move_blame(shard, parent, group)
  local record = read_blame(shard, parent)
  if not record then return end
  write_blame(shard, group, record)
  redis.call("DEL", shard.prefix .. ":blame:" .. parent)
end

--@define review_leases
-- Apply the records of the groups that have just been claimed.
--@lazy review_lease
local function review_leases(shard, leases)
  local keys, blame = {}, shard.prefix .. ":blame:"
  for index, row in ipairs(leases) do keys[index] = blame .. row[1] end
  for index, record in ipairs(redis.call("MGET", unpack(keys))) do
    if record then review_lease(shard, leases[index]) end
  end
end

--@define review_lease
-- If a head has crashed since its last worker was asked to stop, count that as an interruption instead. No counter
-- shows an interruption, so append a fifth number to the row's failures, which makes the worker read the record.
--@include read_blame
--@include write_blame
--@include decrement_deliveries
local function review_lease(shard, row)
  local record = read_blame(shard, row[1])
  if not record or record.id ~= string.sub(row[6], 1, ID_LENGTH) then return end
  local crashes = tonumber(string.match(record.ending, "^stopping%-(%d+)$") or "")
  if crashes then
    if row[3] - 1 - tonumber(string.match(row[4], "^%d+")) > crashes then
      decrement_deliveries(shard, row[1])
      row[3], record.count = row[3] - 1, record.count + 1
    end
    record.stage, record.ending = record.stage ~= "" and "quarantined" or "", "unknown"
    write_blame(shard, row[1], record)
  end
  if record.count > 0 or record.stage == "quarantined" then
    row[4] = string.match(row[4] .. " 0 0 0", "^%d+ %d+ %d+ %d+") .. " 1"
  end
end
