-- Keep evidence about the crashes and interruptions of a group's head.
-- `blame:<group>` is "<message id> <token> <stage>/<ending>/<interruptions>"; see worker/blame.py. It outlives its
-- lease, so that the next worker can read it. The fields of this record are:
--   id             the message that the evidence is about
--   token          the lease under which the record was written
--   stage          how far the message got in the isolation process, or "timeout", "quarantined" or ""
--   ending         what it means if that lease is never settled: "unknown", "proven" (the message caused it), or
--                  "stopping-<crashes so far>" (the worker had been asked to stop)
--   interruptions  how many of the message's runs were ended by a shutdown or another call's timeout

--@define read_blame
-- Return a group's record, or nil. A corrupt id may contain spaces.
--@include try_read
local function read_blame(shard, group)
  local stored = try_read("GET", shard.prefix .. ":blame:" .. group) or ""
  local id, token, text = string.match(stored, "^(.*) (%d+) (%S+)$")
  if not id then return nil end
  local stage, ending, interruptions = string.match(text, "^(.*)/(.*)/(%d%d?%d?%d?)$")
  if stage then
    return { id = id, token = token, stage = stage, ending = ending, interruptions = tonumber(interruptions) }
  end

  -- Version 0.1 may have stored only a stage, or "interrupted-<count>". A second interruption meant quarantine.
  local record = { id = id, token = token, stage = text, ending = "unknown", interruptions = 0 }
  local count = string.match(text, "^interrupted%-(%d)$")
  if count then
    record.interruptions = tonumber(count)
    record.stage = count == "1" and "" or "quarantined"
  end
  return record
end

--@define write_blame
-- Replace a group's record.
--@include format_int
local BLAME_TTL_MS = "604800000" -- One week.

local function write_blame(shard, group, record)
  local interruptions = format_int(math.min(record.interruptions, 9999)) -- read_blame accepts four digits.
  local text = record.id .. " " .. record.token .. " " .. record.stage .. "/" .. record.ending .. "/" .. interruptions
  redis.call("SET", shard.prefix .. ":blame:" .. group, text, "PX", BLAME_TTL_MS)
end

--@define excuse_lease
-- Store that a record's lease ended without proving anything. A message with a stage returns to quarantine.
--@include write_blame
local function excuse_lease(shard, group, record)
  if record.stage ~= "" then record.stage = "quarantined" end
  record.ending = "unknown"
  write_blame(shard, group, record)
end

--@define clear_blame
-- Delete a group's record if it was written under `token`, which defaults to that of the current lease.
--@include try_read
--@include read_blame
local function clear_blame(shard, group, token)
  local record = read_blame(shard, group)
  if not record then return end
  token = token or try_read("GET", shard.prefix .. ":lock:" .. group)
  if record.token == token then redis.call("DEL", shard.prefix .. ":blame:" .. group) end
end

--@define end_blame
-- Delete the record of an isolated message that is being settled. If its lease recorded a stage and is given back
-- unstarted, keep the message quarantined instead.
--@include read_blame
--@include excuse_lease
local function end_blame(shard, settlement)
  local record = read_blame(shard, settlement.group)
  local is_unstarted = settlement.release_kind == "unclaim"
  if is_unstarted and record and record.token == settlement.token then
    excuse_lease(shard, settlement.group, record)
  else
    redis.call("DEL", shard.prefix .. ":blame:" .. settlement.group)
  end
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
  local keys = {}
  local blame = shard.prefix .. ":blame:"
  for index, row in ipairs(leases) do keys[index] = blame .. row[LEASE_GROUP] end
  for index, record in ipairs(redis.call("MGET", unpack(keys))) do
    if record then review_lease(shard, leases[index]) end
  end
end

--@define review_lease
-- If a head has crashed since its last worker was asked to stop, count that as an interruption instead. No counter
-- shows an interruption, so the lease is marked, which makes the worker read the record.
--@include read_blame
--@include excuse_lease
--@include decrement_deliveries
local function mark_interrupted(row)
  -- The mark is the fifth number of LEASE_FAILURES, so restore the omitted zeros: "2 1700" becomes "2 1700 0 0 1".
  local first_four = string.match(row[LEASE_FAILURES] .. " 0 0 0", "^%d+ %d+ %d+ %d+")
  row[LEASE_FAILURES] = first_four .. " 1"
end

local function review_lease(shard, row)
  local group = row[LEASE_GROUP]
  local record = read_blame(shard, group)
  if not record or record.id ~= string.sub(row[LEASE_ELEMENT], 1, ID_LENGTH) then return end
  local crashes_before_stop = string.match(record.ending, "^stopping%-(%d+)$")
  if crashes_before_stop then
    local earlier_deliveries = row[LEASE_DELIVERIES] - 1
    local failures = tonumber(string.match(row[LEASE_FAILURES], "^%d+"))
    local crashes = earlier_deliveries - failures
    if crashes > tonumber(crashes_before_stop) then
      decrement_deliveries(shard, group)
      row[LEASE_DELIVERIES] = earlier_deliveries
      record.interruptions = record.interruptions + 1
    end
    excuse_lease(shard, group, record)
  end
  if record.interruptions > 0 or record.stage == "quarantined" then mark_interrupted(row) end
end
