-- Reject calls that belong to another shard.
--
-- A shard's `layout` key is "<version> <shards>", or "<version> <shards> <previous shards> <phase>" during and just
-- after resharding, as in "7 4 2 moving". The phase is listing, moving or moved; see core/operations/resharding.py.
-- A queue without a layout has one shard.
--
-- A caller describes how it routed a call in optional KEYS entries. They aren't real keys, and only start with the
-- prefix so that Redis Cluster maps them to the shard's hash slot:
--   KEYS[2]  "<prefix>:#<the caller's layout, without its version>". The default layout is "1".
--   KEYS[3]  "<prefix>:#<the call's group, if any>", with + instead of # if the call only appends to the group.
--            A publish has no KEYS[3], because it can have many groups; see check_message_routes.
--   KEYS[4]  "<prefix>:#<marker> <step>" if the call is part of a sequence; see advance_marker
--
-- A group can't be claimed while it is in the `moving` hash. Its value there is one of:
--   MOVING_LEASED  the group will start to migrate when its lease ends
--   MOVING_OPEN    the group is partly migrated, and publishers still append to it on the source shard
--   a time in ms   the group's last part is in transit, and publishers must wait, at most until this time
--@const MOVING_LEASED "leased"
--@const MOVING_OPEN "0"

--@define check_route
-- Reject a call if the caller's layout is out of date, or if the call's group is migrating or has migrated.
--@include read
--@include reject_call
--@include check_layout
--@lazy locate_group
--@lazy advance_marker
local function check_route(shard)
  check_layout(shard, read("GET", shard.prefix .. ":layout"))
  if KEYS[4] then
    local marker, step = string.match(KEYS[4], "#(%x+) (%d+)$")
    -- Store the step's number, which lets the caller detect a loss of data between its calls. A request that is out of
    -- sequence may have arrived after its own retry, and mustn't undo what has happened since.
    if not advance_marker(shard, marker, tonumber(step)) then
      reject_call(shard, "OUTOFSEQUENCE", step, "the call is not its marker's next step")
    end
  end
  if not shard.move then return end -- check_layout only sets this during resharding.
  local sign, group = string.match(KEYS[3], "^:(.)(.*)$", #shard.prefix + 1)
  if group == "" then return end
  local location = locate_group(shard, group)
  if location == "here" then return end
  -- Messages that are appended to a partly migrated group follow it in a later batch.
  local only_appends = sign == "+"
  if location == "between" and only_appends then return end
  reject_call(shard, "GROUPMOVES", location, "the group is migrating to another shard")
end

--@define check_publish_route
-- Reject a `publish` call that belongs in another shard.
--@include check_layout
--@lazy check_message_routes
local function check_publish_route(shard, layout)
  check_layout(shard, layout)
  if not shard.move then return end -- check_layout only sets this during resharding.
  local messages = {}
  local group
  -- After its four fixed arguments, `publish` has a group, an id and a body for each message.
  for offset = 5, #ARGV, 3 do
    if ARGV[offset] ~= "" then group = ARGV[offset] end -- "" repeats the previous group.
    table.insert(messages, { group = group, id = ARGV[offset + 1] })
  end
  check_message_routes(shard, messages)
end

--@define check_message_routes
-- During resharding, reject a publish to groups that have migrated or are closed. Otherwise, mark the new
-- data for migration. `messages` is {{group, id, optional dedup_key}, …}, and `database` is set for the
-- outbox.
--@include reject_call
--@include read
--@include locate_group
--@include mark_for_migration

-- Return {id, group, dedup_name}: the group whose location decides where a message is stored, and the name of the
-- message's dedup key if it has one.
local function get_message_route(shard, message)
  local route = { id = message.id, group = message.group }
  if not message.dedup_key or message.dedup_key == "" then return route end
  route.dedup_name = "dedup:" .. message.dedup_key
  -- An ungrouped message has its id as its group. Its dedup key migrates with the first message that used the key,
  -- so a duplicate must follow that message.
  if message.group == message.id then
    local original = read("GET", shard.prefix .. ":" .. route.dedup_name)
    if original then route.group = string.sub(original, 1, ID_LENGTH) end
  end
  return route
end

local function check_message_routes(shard, messages, database, is_durable)
  local routes = {}
  local migrated_ids = {}
  local must_wait = false
  for _, message in ipairs(messages) do
    local route = get_message_route(shard, message)
    table.insert(routes, route)
    local location = locate_group(shard, route.group)
    if location == "left" then
      table.insert(migrated_ids, route.id)
    elseif location == "closed" then
      must_wait = true
    elseif location == "between" and is_durable then
      must_wait = true -- A durable send checks the group's kept ids, which are spread over two shards.
    end
  end
  if #migrated_ids > 0 or must_wait then
    reject_call(shard, "MESSAGESMOVE", table.concat(migrated_ids, " "), "these messages are migrating to other shards")
  end
  -- The dedup key and the outbox's `relayed` record must follow the group, so that its new shard detects duplicates.
  for _, route in ipairs(routes) do
    if route.dedup_name then
      mark_for_migration(shard, route.group, "copy " .. route.dedup_name)
    else
      mark_for_migration(shard, route.group)
    end
    if database then mark_for_migration(shard, route.group, "relayed " .. route.id .. database) end
  end
end

--@define check_id_route
-- During resharding, reject a call for a scheduled message or task that is in transit.
--@include reject_call
--@include try_read
--@include locate_group
--@include parse_scheduled_group

-- Return the group of a scheduled message or task. The default is the id, which is an ungrouped message's group.
local function find_group_of_id(prefix, id)
  local data = redis.call("HGET", prefix .. ":scheduled:data", id)
  if data then return parse_scheduled_group(data) end
  local holding_group = redis.call("HGET", prefix .. ":scheduled:held", id)
  if holding_group then return holding_group end
  local task_group = try_read("LINDEX", prefix .. ":result:" .. id, "0") -- A task's record starts with its group.
  return task_group or id
end

-- Return whether a message's or task's records are in the current batch, and so possibly on neither shard.
local function is_id_packed(prefix, id)
  if #id ~= ID_LENGTH then return false end -- A shorter string could match part of another id.
  local packed_ids = redis.call("HGET", prefix .. ":move", "ids") or ""
  return string.find(packed_ids, id, 1, true) ~= nil
end

local function check_id_route(shard, id)
  local location = locate_group(shard, find_group_of_id(shard.prefix, id))
  local is_packed = is_id_packed(shard.prefix, id)
  if is_packed or location == "between" or location == "closed" then
    reject_call(shard, "GROUPMOVES", "between", "the message is migrating to another shard")
  end
end

--@define check_layout
-- Reject a call that was routed with a different shard layout than the stored one. Set `shard.number` and,
-- during resharding, `shard.move`. `stored` is the value of the `layout` key, or false.
--@include reject_call
--@lazy load_move
local function check_layout(shard, stored)
  shard.number = tonumber(string.match(shard.prefix, "(%d+)}$") or "0") -- The prefix is "gq:{<queue>:<shard>}".
  -- Layouts are compared without their versions.
  local layout = "1"
  if stored then layout = string.match(stored, "^%d+ (.*)$") or "?" end -- A corrupt layout matches no caller.
  local caller_layout = "1"
  if KEYS[2] then caller_layout = string.sub(KEYS[2], #shard.prefix + 3) end -- Skip "<prefix>:#".
  local shards, previous_shards, phase = string.match(layout, "^(%S*) ?(%d*) ?(%a*)")
  local is_resharding = phase == "listing" or phase == "moving"

  -- A publisher need not know the phase if the shard count alone routes it correctly: all groups have moved, or
  -- the count isn't changing.
  local is_publish = not KEYS[3]
  local count_is_enough = is_publish and (phase == "moved" or previous_shards == shards)
  local is_accepted = caller_layout == layout or (count_is_enough and caller_layout == shards)
  if not is_accepted then
    local advice = "the queue has one shard, or no worker has served it yet"
    if stored then
      advice = "the queue's shard count is " .. shards
      if is_resharding then advice = advice .. " once resharding finishes" end
      advice = advice .. "; set SHARDS to " .. shards .. " and restart this process"
    end
    reject_call(shard, "SHARDS", stored or "", advice)
  end
  if is_resharding then load_move(shard, stored) end
end

--@define load_move
-- If the stored layout says that resharding is in progress, set `shard.number`, and set `shard.move` to:
--   shards, previous_shards  the new and the old shard count
--   phase                    "listing" or "moving"
--   is_listing               whether groups can still be added to `leaving`. This remains true in the moving phase
--                            until the list is sealed; see sharding/_migration.lua.
--@lazy survived_failover
local function load_move(shard, stored)
  local shards, previous, phase = string.match(stored or "", "^%d+ ([1-9]%d*) (%d+) (%a+)")
  if phase ~= "listing" and phase ~= "moving" then return end
  -- The phase may not be replicated yet, so groups are only rerouted once the list is sealed.
  local is_sealed = false
  if phase == "moving" then
    local listed = redis.call("HGET", shard.prefix .. ":move", "listed") or ""
    local prepared_by = string.match(listed, "^prepared (.*)$")
    -- An earlier primary that prepared the seal may also have committed it.
    is_sealed = listed == LIST_SEALED or survived_failover(prepared_by)
  end
  shard.number = tonumber(string.match(shard.prefix, "(%d+)}$") or "0")
  shard.move = { shards = tonumber(shards), previous_shards = tonumber(previous), phase = phase,
    is_listing = not is_sealed }
end

--@define locate_group
-- Return a group's location during resharding:
--   here     this shard has all of the group
--   between  the group is partly migrated
--   closed   the group's last part is in transit, so nothing may be appended
--   left     another shard has all of the group
--@include get_parent_group
--@include hash_group
--@lazy survived_failover
local MAX_CLOSED_MS = 2000 -- Longer than `pack` ever closes a group for.

-- Return whether an earlier primary may have handed a group over, and sent its publishers to the new shard.
local function may_have_left(prefix, group)
  -- Before `pack` hands a fully copied ("drained") group over, it stores its primary's id in this field.
  local drained_by = redis.call("HGET", prefix .. ":move", "drained " .. group)
  if not survived_failover(drained_by) then return false end
  -- If the group has received more data since it was drained, it can't have been handed over.
  return redis.call("EXISTS", prefix .. ":q:" .. group, prefix .. ":belongings:" .. group) == 0
end

local function locate_group(shard, group)
  if shard.move.is_listing then return "here" end
  group = get_parent_group(group) or group
  local belongs_here = hash_group(group) % shard.move.shards == shard.number
  -- Another shard's group is in `leaving` until it is handed over, unless it had nothing to migrate.
  if not belongs_here and not redis.call("ZSCORE", shard.prefix .. ":leaving", group) then return "left" end
  local closed_until_ms = tonumber(redis.call("HGET", shard.prefix .. ":moving", group) or "")
  if not closed_until_ms then return "here" end -- The group isn't in `moving`, or is MOVING_LEASED.
  if may_have_left(shard.prefix, group) then return "left" end
  -- MOVING_OPEN counts as a time in the past. A time too far ahead means that the clock has moved backwards.
  local closed_for_ms = closed_until_ms - shard.now_ms
  if closed_for_ms > 0 and closed_for_ms < MAX_CLOSED_MS then return "closed" end
  return "between"
end

--@define hash_group
-- Return the 16-bit hash that selects a group's shard. Must match shard_hash in core/shard_layout.py.
local function hash_group(group)
  -- An ungrouped message has its id as its group: a UUID in hex, whose 13th digit is the version, 7. An id isn't
  -- hashed, so that its publisher can choose the shard; see colocate_id.
  local is_id = #group == ID_LENGTH and string.sub(group, 13, 13) == "7" and not string.find(group, "[^0-9a-f]")
  local hex_digits = is_id and group or redis.sha1hex(group)
  return tonumber(string.sub(hex_digits, -4), 16)
end

--@define reject_call
-- Abort a misrouted call before its first write, with the error "<code> <shard> [<detail>] <advice>.".
-- core/shard_layout.py parses the error up to the first full stop.
local function reject_call(shard, code, detail, advice)
  error(string.format("%s %d [", code, shard.number) .. detail .. "] " .. advice .. ".", 0)
end
