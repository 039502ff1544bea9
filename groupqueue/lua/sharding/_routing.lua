-- Reject calls that belong to another shard.

--@define check_route
-- admit: refuse a call that belongs in another shard. KEYS[3] is "<prefix>:#<the group that it is about, if any>",
-- with a + for the # if it only adds to the group, as a publish does.
--@include read
--@include reject_call
--@include check_layout
--@lazy locate_group
local function check_route(shard)
  check_layout(shard, read("GET", shard.prefix .. ":layout"))
  local group = string.sub(KEYS[3], #shard.prefix + 3)
  local where = shard.move and group ~= "" and locate_group(shard, group) or "here"
  if where == "between" and string.sub(KEYS[3], #shard.prefix + 2, #shard.prefix + 2) == "+" then return end
  if where ~= "here" then reject_call(shard, "GROUPMOVES", where, "the group moves to another shard") end
end

--@define check_publish_route
-- check_publish_route: refuse a call of `publish` that belongs in another shard.
--@include check_layout
--@lazy check_message_routes
local function check_publish_route(shard, layout)
  check_layout(shard, layout)
  if not shard.move then return end
  local messages = {}
  for at = 5, #ARGV, 3 do
    table.insert(messages, { group = ARGV[at] == "" and messages[#messages].group or ARGV[at], id = ARGV[at + 1] })
  end
  check_message_routes(shard, messages)
end

--@define check_message_routes
-- check_message_routes: while groups move, refuse a publish for groups that have left or are closed; else note what it
-- adds to those that are to leave. Takes {{group, id, perhaps dedup_key}, …}, and the database that they are from.
--@include reject_call
--@include read
--@include locate_group
--@include mark_for_migration
local function check_message_routes(shard, messages, database)
  local left, is_closed = {}, false
  for _, m in ipairs(messages) do
    m.key = (m.dedup_key or "") ~= "" and "dedup:" .. m.dedup_key
    -- The dedup key of messages without a group goes with the first of them.
    local noted = m.key and m.group == m.id and read("GET", shard.prefix .. ":" .. m.key)
    m.goes_with = noted and string.sub(noted, 1, 32) or m.group
    local where = locate_group(shard, m.goes_with)
    if where == "left" then left[#left + 1] = m.id end
    is_closed = is_closed or where == "closed"
  end
  if left[1] or is_closed then
    reject_call(shard, "MESSAGESMOVE", table.concat(left, " "), "groups of these messages move to other shards")
  end
  for _, m in ipairs(messages) do
    mark_for_migration(shard, m.goes_with, m.key and "copy " .. m.key)
    if database then mark_for_migration(shard, m.goes_with, "relayed " .. m.id .. database) end
  end
end

--@define check_id_route
-- check_id_route: while groups move, refuse a call about a scheduled message or a task that is between two shards.
--@include reject_call
--@include try_read
--@include locate_group
--@include parse_scheduled_group
local function check_id_route(shard, id)
  local prefix = shard.prefix
  local data = redis.call("HGET", prefix .. ":scheduled:data", id)
  local group = data and parse_scheduled_group(data)
    or redis.call("HGET", prefix .. ":scheduled:held", id) or try_read("LINDEX", prefix .. ":result:" .. id, "0") or id
  local where = locate_group(shard, group)
  local is_packed = #id == 32 and string.find(redis.call("HGET", prefix .. ":move", "ids") or "", id, 1, true)
  if is_packed or where == "between" or where == "closed" then
    reject_call(shard, "GROUPMOVES", "between", "the message moves to another shard")
  end
end

--@define check_layout
-- check_layout: refuse a call whose shard was chosen by another layout than the stored one.
-- That is "<version> <shards>", or "<version> <shards> <former number> listing | moving | moved"; a queue without
-- one has one shard. KEYS[2] is "<prefix>:#<the caller's layout, without version>"; a call without it means "1".
-- Sets `shard.number`, and while groups are to move `shard.move`.
--@include reject_call
--@lazy survived_failover
local function check_layout(shard, stored)
  local layout = string.match(stored or "0 1", "^%d+ (.*)$") or "?"
  shard.number = tonumber(string.match(shard.prefix, "(%d+)}$") or "0")
  local shards, former, phase = string.match(layout, "^(%S*) ?(%d*) ?(%a*)")
  local said = KEYS[2] and string.sub(KEYS[2], #shard.prefix + 3) or "1"
  -- Where the number alone leads to the right shard, a publisher need not know of the change.
  if said ~= layout and not (said == shards and not KEYS[3] and (phase == "moved" or former == shards)) then
    reject_call(shard, "SHARDS", stored or "", not stored and "the queue has one shard, or no worker has served it yet"
      or "the queue's number of shards is " .. shards .. (string.find(phase, "ing$") and " once reshard has ended" or "")
      .. ": give this process that number, and start it anew")
  end
  if phase == "listing" or phase == "moving" then
    -- The phase alone reroutes nothing, as it may not be replicated yet: groups stay until the list is sealed.
    local listed = phase == "moving" and redis.call("HGET", shard.prefix .. ":move", "listed") or ""
    local is_sealed = listed == "all" or survived_failover(string.match(listed, "^prepared (.*)$"))
    shard.move = { shards = tonumber(shards), former = tonumber(former), phase = phase, is_listing = not is_sealed }
  end
end

--@define locate_group
-- whereabouts: where a group is while groups move: "here", "left", "between" two shards, or "closed" while its last
-- piece is under way.
--@include get_parent_group
--@include hash_group
--@lazy survived_failover
local CLOSED_AT_MOST_MS = 2000 -- the clock may go back

-- An earlier primary may have released a drained group, and sent its publishers to the new shard.
local function may_have_left(prefix, group)
  return survived_failover(redis.call("HGET", prefix .. ":move", "drained " .. group))
    and redis.call("EXISTS", prefix .. ":q:" .. group, prefix .. ":belongings:" .. group) == 0
end

local function locate_group(shard, group)
  if shard.move.is_listing then return "here" end
  group = get_parent_group(group) or group
  local is_ours = hash_group(group) % shard.move.shards == shard.number
  if not (is_ours or redis.call("ZSCORE", shard.prefix .. ":leaving", group)) then return "left" end
  local until_ms = tonumber(redis.call("HGET", shard.prefix .. ":moving", group) or "")
  if not until_ms then return "here" end
  if may_have_left(shard.prefix, group) then return "left" end
  return until_ms > shard.now_ms and until_ms < shard.now_ms + CLOSED_AT_MOST_MS and "closed" or "between"
end

--@define hash_group
-- hash_group: the 16 bits that choose a group's shard, as in core/topology.py.
local function hash_group(group)
  local is_id = #group == 32 and string.sub(group, 13, 13) == "7" and not string.find(group, "[^0-9a-f]")
  return tonumber(string.sub(is_id and group or redis.sha1hex(group), -4), 16)
end

--@define reject_call
-- refuse: end a script whose call belongs elsewhere, before its first write; core/topology.py reads the error.
local function reject_call(shard, word, detail, advice)
  error(string.format("%s %d [", word, shard.number) .. detail .. "] " .. advice .. ".", 0)
end
