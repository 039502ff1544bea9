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
--@include reduce_or_clear_doom
--@include wake_worker
--@include watch_message
--@include record_changes
--@include keep_task_record
--@include get_subgroup_name
--@include record_first_failure
local REDRIVEN_TTL_SECONDS = "2592000"

local to_front = ARGV[1] == "front"
local count = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused", "dead",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix

-- Return the fields of a dead letter, or nil if it is missing or invalid.
local function read_dead_letter(entry_id)
  local entry = read_dead_letters(shard, entry_id, entry_id, 1)[1]
  if entry and is_dead_letter(entry.fields) then return entry.fields end
  return nil
end

-- Return the state of a dead letter's group before the redrive.
local function read_target_group(letter)
  local depth = read("LLEN", prefix .. ":q:" .. letter.group)
  local token = read("GET", prefix .. ":lock:" .. letter.group)
  return {
    name = letter.group,
    was_empty = depth == 0,
    is_leased = token and depth > 0,
    lease_size = get_batch_size(shard, letter.group),
    elements = {}, -- The messages to redrive.
    -- These two come from the dead letters, and only apply if the group no longer exists.
    tier = letter.tier,
    width = nil, -- The limit of a concurrent group.
  }
end

-- Return the next value of `redriven:<id>`: "<number of redrives> <time of the first dead-lettering>".
local function count_redrive(letter, entry_id)
  local redrives, first_ms = string.match(letter.redriven or "", "^(%d+) (%d+)$")
  if redrives then return format_int(tonumber(redrives) + 1) .. " " .. first_ms end
  return "1 " .. string.match(entry_id, "^%d+") -- An entry's id starts with its time.
end

-- Return the groups with their dead letters, the ids of the valid entries, and count_redrive's value for each message
-- id. All type checks happen here, before the first write.
local function collect_dead_letters()
  local groups = {}
  local groups_by_name = {}
  local entry_ids = {}
  local redrive_records = {}
  local seen = {}
  for number = 1, count do
    local entry_id = ARGV[number + 2]
    local letter = not seen[entry_id] and read_dead_letter(entry_id)
    seen[entry_id] = true
    if letter then
      local group = groups_by_name[letter.group]
      if not group then
        group = read_target_group(letter)
        groups_by_name[letter.group] = group
        table.insert(groups, group)
      end
      table.insert(group.elements, letter.element)
      group.width = group.width or string.match(letter.width or "", "^%d+$")
      if group.width then read("HLEN", prefix .. ":wide") end -- Check the type of the key that set_width writes.
      table.insert(entry_ids, entry_id)
      local id = string.sub(letter.element, 1, ID_LENGTH)
      redrive_records[id] = count_redrive(letter, entry_id)
    end
  end
  return groups, entry_ids, redrive_records
end

-- Insert the messages at the front of their group, but behind any leased messages.
local function prepend(group)
  local list = prefix .. ":q:" .. group.name
  local leased = {}
  if group.is_leased then leased = redis.call("LPOP", list, format_int(group.lease_size)) end
  for index = #group.elements, 1, -1 do redis.call("LPUSH", list, group.elements[index]) end
  for index = #leased, 1, -1 do redis.call("LPUSH", list, leased[index]) end
  -- The counters belonged to the previous head.
  if not group.is_leased then clear_head_state(shard, { group.name }) end
  -- The failed head is back, so stop dead-lettering the messages that were behind it.
  local is_redriven = true
  -- Passing neither a count nor a position clears the group's entry in `doomed`.
  reduce_or_clear_doom(shard, group.name, nil, nil, is_redriven)
end

-- Schedule an unleased group in its ready set. The score of a paused or halted group is +inf, so it is never due.
local function make_due(group, tier, due_ms)
  local is_paused = shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group.name) == 1
  local due = is_paused and "+inf" or format_score(due_ms)
  local has_replaced_head = to_front and not group.was_empty
  if has_replaced_head then
    -- The new head does not inherit the previous head's delay. XX LT only lowers an existing score, so a group that is
    -- already due keeps its place.
    redis.call("ZADD", prefix .. ":ready:" .. tier, "XX", "LT", due, group.name)
  else
    -- NX adds a group that was empty. Any other group still has the same head, so it keeps its score.
    redis.call("ZADD", prefix .. ":ready:" .. tier, "NX", due, group.name)
  end
end

-- If a redriven message fails again, its error isn't new. Only a head's first failure can be recorded, but in a
-- concurrent group, each message becomes the head of a subgroup.
local function record_first_failures(group, redrive_records)
  for position, element in ipairs(group.elements) do
    local id = string.sub(element, 1, ID_LENGTH)
    local first_ms = string.match(redrive_records[id], "%d+$")
    if group.width then
      record_first_failure(shard, get_subgroup_name(group.name, id), id, first_ms)
    elseif position == 1 and (to_front or group.was_empty) then
      record_first_failure(shard, group.name, id, first_ms)
    end
  end
end

local function redrive_group(group, due_ms)
  local tier = redis.call("HGET", prefix .. ":prio", group.name)
  local is_new = not tier and group.was_empty
  if not tier then
    if is_new then
      tier = group.tier
    else
      tier = get_tier(shard, group.name, tier) -- The group has lost its tier, so search the ready sets.
    end
    redis.call("HSET", prefix .. ":prio", group.name, tier)
  end
  if to_front then
    prepend(group)
  else
    redis.call("RPUSH", prefix .. ":q:" .. group.name, unpack(group.elements))
  end
  if not group.is_leased then make_due(group, tier, due_ms) end
  -- Create receipts, from which the operator can later read the outcome of each message.
  for _, element in ipairs(group.elements) do watch_message(shard, group.name, element) end
  local change_kind = to_front and CHANGE_REDRIVEN_TO_FRONT or CHANGE_REDRIVEN_TO_TAIL
  record_changes(shard, change_kind, group.elements, format_int(shard.now_us))
  if group.width and is_new then set_width(shard, group.name, group.width) end
  increment(prefix .. ":backlog", tier, format_int(#group.elements))
end

local groups, entry_ids, redrive_records = collect_dead_letters()
if #entry_ids == 0 then return { 0 } end
for index, group in ipairs(groups) do
  local due_ms = shard.now - (#groups - index) / 1000 -- 1 µs apart, which keeps the order.
  redrive_group(group, due_ms)
  record_first_failures(group, redrive_records)
end
for id, record in pairs(redrive_records) do
  redis.call("SET", prefix .. ":redriven:" .. id, record, "EX", REDRIVEN_TTL_SECONDS)
  keep_task_record(shard, id) -- A task's result must not expire while the task waits to run again.
end
redis.call("XDEL", prefix .. ":dead", unpack(entry_ids))
increment_stat(shard, "redriven", #entry_ids)
wake_worker(shard)
return { #entry_ids }
