-- redrive: put dead letters back into their groups, to be handled again.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] place   front | tail   before the waiting messages, where they came from, or behind them
-- ARGV[2] count   integer  dead letters, 1..100
-- then per entry: entry
-- Reply {dead letters put back}; entries that are gone, or are no dead letters, are passed over
-- Invariants: what was redriven is known for 30 days, so that a message that dies again tells when it first did.
-- The dead letters of a group return in the order given, oldest first, behind messages that
-- are leased; they have fresh attempts, and dedup does not apply. A halted or paused group stays so,
-- and a due one is due since the same moment. Messages put in front end the dead-lettering of their
-- group: what still waits there stays.
--@include open_shard
--@include format_int
--@include increment
--@include read
--@include is_dead_letter
--@include format_score
--@include get_tier
--@include set_width
--@include increment_stat
--@include clear_head_state
--@include get_batch_size
--@include decrement_doomed
--@include wake_worker
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused", "dead",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix

-- How often each message was redriven, and when it first died.
local REDRIVEN_KEPT_S, redriven = "2592000", {}

local function read_dead_letter(entry)
  local found, dead_letter = redis.call("XRANGE", prefix .. ":dead", entry, entry)[1], {}
  for index = 1, found and #found[2] or 0, 2 do dead_letter[found[2][index]] = found[2][index + 1] end
  return is_dead_letter(dead_letter) and dead_letter or nil
end

-- The dead letters by group, and their entries. All that may be unfit is read here, before the
-- first write.
local function gather()
  local groups, entries, seen = {}, {}, {}
  for number = 1, tonumber(ARGV[2]) do
    local entry = ARGV[number + 2]
    local dead_letter = not seen[entry] and read_dead_letter(entry)
    seen[entry] = true
    if dead_letter then
      local group = groups[dead_letter.group]
      if not group then
        group = { name = dead_letter.group, tier = dead_letter.tier, elements = {} }
        group.depth = read("LLEN", prefix .. ":q:" .. dead_letter.group)
        group.is_leased = read("GET", prefix .. ":lock:" .. dead_letter.group) and group.depth > 0
        group.leased = get_batch_size(shard, dead_letter.group)
        groups[dead_letter.group] = group
        table.insert(groups, group)
      end
      table.insert(group.elements, dead_letter.element)
      local count, first_ms = string.match(dead_letter.redriven or "", "^(%d+) (%d+)$")
      redriven[string.sub(dead_letter.element, 1, 32)] =
        format_int((tonumber(count) or 0) + 1) .. " " .. (first_ms or string.match(entry, "^%d+"))
      group.width = group.width or string.match(dead_letter.width or "", "^%d+$")
      if group.width then read("HLEN", prefix .. ":wide") end
      table.insert(entries, entry)
    end
  end
  return groups, entries
end

local function put_in_front(group)
  local list = prefix .. ":q:" .. group.name
  local leased = group.is_leased and redis.call("LPOP", list, format_int(group.leased)) or {}
  for index = #group.elements, 1, -1 do redis.call("LPUSH", list, group.elements[index]) end
  for index = #leased, 1, -1 do redis.call("LPUSH", list, leased[index]) end
  -- The counters of the head that is second now.
  if not group.is_leased then clear_head_state(shard, { group.name }) end
end

local groups, entries = gather()
for index, group in ipairs(groups) do
  local tier = redis.call("HGET", prefix .. ":prio", group.name)
  local is_new = not tier and group.depth == 0
  if not tier then
    tier = get_tier(shard, group.name, is_new and group.tier)
    redis.call("HSET", prefix .. ":prio", group.name, tier)
  end
  if ARGV[1] == "front" then
    put_in_front(group)
    decrement_doomed(shard, group.name) -- the waiting messages followed a head that is back
  else
    redis.call("RPUSH", prefix .. ":q:" .. group.name, unpack(group.elements))
  end
  if not group.is_leased then
    local held = shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group.name) == 1
    local due = held and "+inf" or format_score(shard.now - (#groups - index) / 1000)
    if ARGV[1] == "front" and group.depth > 0 then
      -- The new head need not wait for what the former one waits for.
      redis.call("ZADD", prefix .. ":ready:" .. tier, "XX", "LT", due, group.name)
    else
      redis.call("ZADD", prefix .. ":ready:" .. tier, "NX", due, group.name)
    end
  end
  if group.width and is_new then set_width(shard, group.name, group.width) end
  increment(prefix .. ":backlog", tier, format_int(#group.elements))
end
for id, noted in pairs(redriven) do
  redis.call("SET", prefix .. ":redriven:" .. id, noted, "EX", REDRIVEN_KEPT_S)
end
if #entries > 0 then
  redis.call("XDEL", prefix .. ":dead", unpack(entries))
  increment_stat(shard, "redriven", #entries)
  wake_worker(shard)
end
return { #entries }
