-- Keep evidence about the crashes and interruptions of a group's head.
-- `blame:<group>` is "<message id> <token> <stage>/<ending>/<interruptions>"; see worker/blame.py. It outlives its
-- lease, so that the next worker can read it. The fields of this record are:
--   id             the message that the evidence is about
--   token          the lease under which the record was written
--   stage          how far the message got in the isolation process, or "timeout", "quarantined" or ""
--   ending         what it means if that lease is never settled: "unknown", "proven" (the message caused it), or
--                  "stopping-<crashes so far>" (the worker had been asked to stop)
--   interruptions  how many of the message's runs were ended by a shutdown or another call's timeout
--
-- Crashes have no counter: a crash is an earlier delivery that didn't end in a recorded failure. A message that is
-- suspected of causing crashes is quarantined: it waits to run alone in a worker's isolation process.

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

--@define save_as_unproven
-- Update and store a record whose lease ended without proving anything. A message with a stage returns to quarantine.
--@include write_blame
local function save_as_unproven(shard, group, record)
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
--@include save_as_unproven
local function end_blame(shard, settlement)
  local record = read_blame(shard, settlement.group)
  local is_unstarted = settlement.release_kind == "unclaim"
  if is_unstarted and record and record.token == settlement.token then
    save_as_unproven(shard, settlement.group, record)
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
-- Call review_lease for each newly claimed lease whose group has a record.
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
-- Apply a group's record to its new lease. `row` is the lease as the worker will receive it; see worker/_claim.lua.
-- 1. If the previous worker died after it was asked to stop, the message isn't at fault. Count that delivery as an
--    interruption instead of a crash.
-- 2. The row's counters show neither interruptions nor a quarantine, so in both cases tell the worker to read the
--    record.
--@include read_blame
--@include save_as_unproven
--@include decrement_deliveries

-- Return how often the head has crashed. For example, on its fourth delivery, after one failure, it has crashed twice.
local function count_lease_crashes(row)
  local earlier_deliveries = row[LEASE_DELIVERIES] - 1
  local failures = tonumber(string.match(row[LEASE_FAILURES], "^%d+")) -- The field starts with their count.
  return earlier_deliveries - failures
end

-- Set the flag that makes the worker read the record, which the worker calls `was_interrupted`. LEASE_FAILURES is
-- "<failures> <time of the first> <outages> <time of the first> <flag> <ms waited>" without trailing zeros, so the
-- zeros must be restored first: "2 1700" becomes "2 1700 0 0 1".
local function flag_for_review(row)
  local first_four = string.match(row[LEASE_FAILURES] .. " 0 0 0", "^%d+ %d+ %d+ %d+")
  local waited = string.match(row[LEASE_FAILURES], "^%d+ %d+ %d+ %d+ %d+( %d+)$") or ""
  row[LEASE_FAILURES] = first_four .. " 1" .. waited
end

local function review_lease(shard, row)
  local group = row[LEASE_GROUP]
  local head_id = string.sub(row[LEASE_ELEMENT], 1, ID_LENGTH)
  local record = read_blame(shard, group)
  if not record or record.id ~= head_id then return end

  -- For example, "stopping-1" means that the head had crashed once when its worker was asked to stop.
  local crashes_before_stop = string.match(record.ending, "^stopping%-(%d+)$")
  if crashes_before_stop then
    local has_crashed_since = count_lease_crashes(row) > tonumber(crashes_before_stop)
    if has_crashed_since then
      -- Undoing the delivery, in Redis and in the row, removes the crash.
      decrement_deliveries(shard, group)
      row[LEASE_DELIVERIES] = row[LEASE_DELIVERIES] - 1
      record.interruptions = record.interruptions + 1
    end
    -- This resets `record.ending`, so that a stop excuses only one crash, and changes any stage to "quarantined".
    save_as_unproven(shard, group, record)
  end

  local is_quarantined = record.stage == "quarantined"
  if record.interruptions > 0 or is_quarantined then flag_for_review(row) end
end
