-- Reject calls that belong to another shard.

--@define check_route
-- Reject a call that belongs in another shard. KEYS[3] is "<prefix>:#<target group, if any>", with + instead
-- of # if the call only appends to the group. KEYS[4] is "<prefix>:#<marker> <step>" if the call is part of a
-- sequence; see advance_marker in durable/_kept.lua. The next step reports any loss.
--@include read
--@include reject_call
--@include check_layout
--@lazy locate_group
--@lazy advance_marker
local function check_route(shard)
  check_layout(shard, read("GET", shard.prefix .. ":layout"))
  if KEYS[4] then
    local marker, step = string.match(KEYS[4], "#(%x+) (%d+)$")
    advance_marker(shard, marker, tonumber(step))
  end
  local group = string.sub(KEYS[3], #shard.prefix + 3)
  local location = shard.move and group ~= "" and locate_group(shard, group) or "here"
  if location == "between" and string.sub(KEYS[3], #shard.prefix + 2, #shard.prefix + 2) == "+" then
    return
  end
  if location ~= "here" then
    reject_call(shard, "GROUPMOVES", location, "the group is migrating to another shard")
  end
end

--@define check_publish_route
-- Reject a `publish` call that belongs in another shard.
--@include check_layout
--@lazy check_message_routes
local function check_publish_route(shard, layout)
  check_layout(shard, layout)
  if not shard.move then return end
  local messages = {}
  for offset = 5, #ARGV, 3 do
    table.insert(messages, { group = ARGV[offset] == "" and messages[#messages].group or ARGV[offset],
      id = ARGV[offset + 1] })
  end
  check_message_routes(shard, messages)
end

--@define check_message_routes
-- During resharding, reject a publish to groups that have migrated or are closed. Otherwise, mark the new
-- data for migration. `messages` is {{group, id, optional dedup_key}, …}, and `database` is set for the
-- outbox. A durable send is also rejected while a group is partly migrated, because its ids are on two shards.
--@include reject_call
--@include read
--@include locate_group
--@include mark_for_migration
local function check_message_routes(shard, messages, database, is_durable)
  local migrated_ids, is_closed = {}, false
  for _, message in ipairs(messages) do
    message.key = (message.dedup_key or "") ~= "" and "dedup:" .. message.dedup_key
    -- The dedup key of ungrouped messages migrates with the first message that used it.
    local stored = message.key and message.group == message.id and read("GET", shard.prefix .. ":" .. message.key)
    message.routing_group = stored and string.sub(stored, 1, ID_LENGTH) or message.group
    local location = locate_group(shard, message.routing_group)
    if location == "left" then migrated_ids[#migrated_ids + 1] = message.id end
    is_closed = is_closed or location == "closed" or (is_durable and location == "between")
  end
  if migrated_ids[1] or is_closed then
    reject_call(shard, "MESSAGESMOVE", table.concat(migrated_ids, " "), "these messages are migrating to other shards")
  end
  for _, message in ipairs(messages) do
    mark_for_migration(shard, message.routing_group, message.key and "copy " .. message.key)
    if database then
      mark_for_migration(shard, message.routing_group, "relayed " .. message.id .. database)
    end
  end
end

--@define check_id_route
-- During resharding, reject a call for a scheduled message or task that is in transit.
--@include reject_call
--@include try_read
--@include locate_group
--@include parse_scheduled_group
local function check_id_route(shard, id)
  local prefix = shard.prefix
  local data = redis.call("HGET", prefix .. ":scheduled:data", id)
  local group = data and parse_scheduled_group(data)
    or redis.call("HGET", prefix .. ":scheduled:held", id) or try_read("LINDEX", prefix .. ":result:" .. id, "0") or id
  local location = locate_group(shard, group)
  local is_packed = #id == ID_LENGTH and string.find(redis.call("HGET", prefix .. ":move", "ids") or "", id, 1, true)
  if is_packed or location == "between" or location == "closed" then
    reject_call(shard, "GROUPMOVES", "between", "the message is migrating to another shard")
  end
end

--@define check_layout
-- Reject a call that was routed with a different shard layout than the stored one. Set `shard.number` and,
-- during resharding, `shard.move`.
-- A layout is "<version> <shards>" or "<version> <shards> <previous shards> listing | moving | moved". A
-- queue without a layout has one shard. KEYS[2] is "<prefix>:#<the caller's layout without its version>", and
-- the caller's layout defaults to "1".
--@include reject_call
--@lazy load_move
local function check_layout(shard, stored)
  local layout = string.match(stored or "0 1", "^%d+ (.*)$") or "?"
  shard.number = tonumber(string.match(shard.prefix, "(%d+)}$") or "0")
  local shards, previous, phase = string.match(layout, "^(%S*) ?(%d*) ?(%a*)")
  local caller_layout = KEYS[2] and string.sub(KEYS[2], #shard.prefix + 3) or "1"
  -- A publisher need not know about resharding if the shard count alone routes it correctly.
  if caller_layout ~= layout
    and not (caller_layout == shards and not KEYS[3] and (phase == "moved" or previous == shards)) then
    local advice = "the queue has one shard, or no worker has served it yet"
    if stored then
      advice = "the queue's shard count is " .. shards
        .. (string.find(phase, "ing$") and " once resharding finishes" or "")
        .. "; set SHARDS to " .. shards .. " and restart this process"
    end
    reject_call(shard, "SHARDS", stored or "", advice)
  end
  if phase == "listing" or phase == "moving" then load_move(shard, stored) end
end

--@define load_move
-- If the stored layout (see check_layout) says that resharding is in progress, set `shard.move` and
-- `shard.number`.
--@lazy survived_failover
local function load_move(shard, stored)
  local shards, previous, phase = string.match(stored or "", "^%d+ ([1-9]%d*) (%d+) (%a+)")
  if phase ~= "listing" and phase ~= "moving" then return end
  -- The phase may not be replicated yet, so groups are only rerouted once the list is sealed.
  local listed = phase == "moving" and redis.call("HGET", shard.prefix .. ":move", "listed") or ""
  local is_sealed = listed == "all" or survived_failover(string.match(listed, "^prepared (.*)$"))
  shard.number = tonumber(string.match(shard.prefix, "(%d+)}$") or "0")
  shard.move = { shards = tonumber(shards), previous_shards = tonumber(previous), phase = phase,
    is_listing = not is_sealed }
end

--@define locate_group
-- Return a group's location during resharding: "here", "left", "between" (partly migrated) or "closed" (its
-- last batch is in transit).
--@include get_parent_group
--@include hash_group
--@lazy survived_failover
local MAX_CLOSED_MS = 2000 -- Bounds the wait if the clock moves backwards.

-- An earlier primary may have released a drained group, and sent its publishers to the new shard.
local function may_have_left(prefix, group)
  return survived_failover(redis.call("HGET", prefix .. ":move", "drained " .. group))
    and redis.call("EXISTS", prefix .. ":q:" .. group, prefix .. ":belongings:" .. group) == 0
end

local function locate_group(shard, group)
  if shard.move.is_listing then return "here" end
  group = get_parent_group(group) or group
  local belongs_here = hash_group(group) % shard.move.shards == shard.number
  if not (belongs_here or redis.call("ZSCORE", shard.prefix .. ":leaving", group)) then return "left" end
  local until_ms = tonumber(redis.call("HGET", shard.prefix .. ":moving", group) or "")
  if not until_ms then return "here" end
  if may_have_left(shard.prefix, group) then return "left" end
  return until_ms > shard.now_ms and until_ms < shard.now_ms + MAX_CLOSED_MS and "closed" or "between"
end

--@define hash_group
-- Return the 16-bit hash that selects a group's shard. Must match core/shard_layout.py.
local function hash_group(group)
  local is_id = #group == ID_LENGTH and string.sub(group, 13, 13) == "7" and not string.find(group, "[^0-9a-f]")
  return tonumber(string.sub(is_id and group or redis.sha1hex(group), -4), 16)
end

--@define reject_call
-- Abort a misrouted call before its first write. core/shard_layout.py parses the error up to the first full stop.
local function reject_call(shard, code, detail, advice)
  error(string.format("%s %d [", code, shard.number) .. detail .. "] " .. advice .. ".", 0)
end
