-- redrive: move dead letters back to their groups.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] position   front | tail  insert before or after the waiting messages
-- ARGV[2] count   integer       number of dead letters, 1..100
-- then per entry: entry
-- Reply {dead letters redriven}; missing and invalid entries are ignored
-- Invariants: messages return in the given order, oldest first, after any leased messages. Their attempts are
-- reset and deduplication does not apply. A halted or paused group remains so, and a due group keeps its due
-- time. Redriving to the front cancels any pending dead-lettering of the group. Redrive history is kept for
-- 30 days, so a message that fails again shows when it was first dead-lettered.
--@include open_shard
--@include format_int
--@include increment
--@include read
--@include is_dead_letter
--@include read_dead_letters
--@include format_score
--@include get_tier
--@include set_width
--@include increment_stat
--@include clear_head_state
--@include get_batch_size
--@include decrement_doomed
--@include wake_worker
--@include watch_message
--@include record_changes
--@include keep_task_record
local position, count = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused", "dead",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix

-- Maps each message id to its redrive count and the time it was first dead-lettered.
local REDRIVEN_TTL_SECONDS, redriven = "2592000", {}

local function read_dead_letter(entry)
  local record = read_dead_letters(shard, entry, entry, 1)[1]
  return record and is_dead_letter(record.fields) and record.fields
end

-- Return the dead letters by group, and their entry ids. All type checks happen here, before the first write.
local function collect_dead_letters()
  local groups, entries, seen = {}, {}, {}
  for number = 1, count do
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
      local redrives, first_ms = string.match(dead_letter.redriven or "", "^(%d+) (%d+)$")
      redriven[string.sub(dead_letter.element, 1, ID_LENGTH)] =
        format_int((tonumber(redrives) or 0) + 1) .. " " .. (first_ms or string.match(entry, "^%d+"))
      group.width = group.width or string.match(dead_letter.width or "", "^%d+$")
      if group.width then read("HLEN", prefix .. ":wide") end
      table.insert(entries, entry)
    end
  end
  return groups, entries
end

local function prepend(group)
  local list = prefix .. ":q:" .. group.name
  local leased = group.is_leased and redis.call("LPOP", list, format_int(group.leased)) or {}
  for index = #group.elements, 1, -1 do redis.call("LPUSH", list, group.elements[index]) end
  for index = #leased, 1, -1 do redis.call("LPUSH", list, leased[index]) end
  -- The counters belonged to the previous head.
  if not group.is_leased then clear_head_state(shard, { group.name }) end
end

local groups, entries = collect_dead_letters()
for index, group in ipairs(groups) do
  local tier = redis.call("HGET", prefix .. ":prio", group.name)
  local is_new = not tier and group.depth == 0
  if not tier then
    tier = get_tier(shard, group.name, is_new and group.tier)
    redis.call("HSET", prefix .. ":prio", group.name, tier)
  end
  if position == "front" then
    prepend(group)
    decrement_doomed(shard, group.name, nil, nil, true) -- The head that caused the dead-lettering is back.
  else
    redis.call("RPUSH", prefix .. ":q:" .. group.name, unpack(group.elements))
  end
  if not group.is_leased then
    local is_paused = shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group.name) == 1
    local due = is_paused and "+inf" or format_score(shard.now - (#groups - index) / 1000)
    if position == "front" and group.depth > 0 then
      -- The new head does not inherit the previous head's delay.
      redis.call("ZADD", prefix .. ":ready:" .. tier, "XX", "LT", due, group.name)
    else
      redis.call("ZADD", prefix .. ":ready:" .. tier, "NX", due, group.name)
    end
  end
  for _, element in ipairs(group.elements) do watch_message(shard, group.name, element) end
  record_changes(shard, position == "front" and "R" or "T", group.elements, format_int(shard.now_us))
  if group.width and is_new then set_width(shard, group.name, group.width) end
  increment(prefix .. ":backlog", tier, format_int(#group.elements))
end
for id, history in pairs(redriven) do
  redis.call("SET", prefix .. ":redriven:" .. id, history, "EX", REDRIVEN_TTL_SECONDS)
  keep_task_record(shard, id)
end
if #entries > 0 then
  redis.call("XDEL", prefix .. ":dead", unpack(entries))
  increment_stat(shard, "redriven", #entries)
  wake_worker(shard)
end
return { #entries }
