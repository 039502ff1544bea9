-- Keep evidence that a group's head caused a crash.
-- `blame:<group>` is "<message id> <token> <stage>". It outlives its lease, so that the next worker can read it.

--@define read_blame
-- Return the message id, token and stage of a group's record, or nil. A corrupt id may contain spaces.
--@include try_read
local function read_blame(shard, group)
  return string.match(try_read("GET", shard.prefix .. ":blame:" .. group) or "", "^(.*) (%d+) (%S+)$")
end

--@define write_blame
-- Replace a group's record.
local BLAME_TTL_MS = "604800000" -- One week.

local function write_blame(shard, group, id, token, stage)
  redis.call("SET", shard.prefix .. ":blame:" .. group, id .. " " .. token .. " " .. stage, "PX", BLAME_TTL_MS)
end

--@define clear_blame
-- Delete a group's record if it was written under `token`, which defaults to that of the current lease.
--@include try_read
--@include read_blame
local function clear_blame(shard, group, token)
  local _, stored_token = read_blame(shard, group)
  if stored_token and stored_token == (token or try_read("GET", shard.prefix .. ":lock:" .. group)) then
    redis.call("DEL", shard.prefix .. ":blame:" .. group)
  end
end

--@define end_blame
-- Delete the record of an isolated message that is being settled. If its lease recorded a stage and is given back
-- unstarted, keep the message quarantined instead; see MAX_INTERRUPTIONS in worker/blame.py.
--@include read_blame
--@include write_blame
local function end_blame(shard, settlement)
  local id, token = read_blame(shard, settlement.group)
  if token == settlement.token and settlement.outcome == "release" and string.find(settlement.value, "^at ") then
    return write_blame(shard, settlement.group, id, token, "interrupted-2")
  end
  redis.call("DEL", shard.prefix .. ":blame:" .. settlement.group)
end

--@define move_blame
-- Move a group's record to the subgroup in which its head starts.
--@include read_blame
--@include write_blame
local function move_blame(shard, parent, group)
  local id, token, stage = read_blame(shard, parent)
  if not id then return end
  write_blame(shard, group, id, token, stage)
  redis.call("DEL", shard.prefix .. ":blame:" .. parent)
end
