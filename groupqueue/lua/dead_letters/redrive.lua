-- redrive: move dead letters back to their groups.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] position   front | tail  insert before or after the waiting messages
-- ARGV[2] last_seen  string        the newest entry id that the caller has read, or "" to skip the checks below
-- ARGV[3] count      integer       number of dead letters, 1..100
-- then per entry: entry
-- Reply {dead letters redriven} | {"deep", group} | {"unseen"} | {"overtaking", {entry, …}}
--   Missing and invalid entries are ignored.
--   Once a call has read about 2,000 waiting messages, it leaves the other groups, so the caller repeats it.
--   "deep" means that nothing was redriven, because the group's letters belong behind more messages than one call reads.
--   "unseen" means that nothing was redriven, because one of the groups may have a dead letter after `last_seen`.
--   "overtaking" means that nothing was redriven, because these entries would go ahead of the failed messages that they
--   waited for, which have been redriven to the tail.
-- Invariants: at the front, messages return behind any leased messages, and in their original order among the other
-- redriven messages that wait there; see dead_letters/_redrives.lua. At the tail, they return in the given order.
-- Their attempts are reset and deduplication does not apply. A halted or paused group remains so, a halted one keeps
-- its error, and a due group keeps its due time. The dead-lettering of a group only ends when its failed head returns
-- to the front. Redrive history is kept for 30 days, so a message that fails again shows when it first did.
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
--@include reduce_or_clear_cascade
--@include wake_worker
--@include watch_message
--@include record_changes
--@include keep_task_record
--@include get_subgroup_name
--@include record_first_failure
--@include reset_read_budget
--@include read_window
--@include has_flag
--@include parse_pause_record
--@include parse_redriven
--@include save_redriven
--@include get_order
--@include is_scheduled_due
--@lazy promote_before_publish
local MAX_UNSEEN = 500
local MAX_READ = 2000
local MAX_READ_BYTES = 4194304

local to_front = ARGV[1] == "front"
local last_seen = ARGV[2]
local count = tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused", "dead",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix

-- Return a dead letter, or nil if it is missing or invalid. `number` is its place among the arguments.
local function read_dead_letter(entry_id, number)
  local entry = read_dead_letters(shard, entry_id, entry_id, 1)[1]
  if not entry or not is_dead_letter(entry.fields) then return nil end
  local redrives, first_ms = parse_redriven(entry.fields.redriven)
  return {
    number = number,
    entry_id = entry_id,
    fields = entry.fields,
    id = string.sub(entry.fields.element, 1, ID_LENGTH),
    redrives = (redrives or 0) + 1,
    first_ms = first_ms or tonumber(string.match(entry_id, "^%d+")), -- An entry's id starts with its time.
    order = to_front and get_order(entry_id, entry.fields) or nil,
    cause_id = entry.fields.reason == "group" and string.sub(entry.fields.error or "", -ID_LENGTH),
    ahead = nil, -- How many of the group's messages stay ahead of it; see find_positions.
  }
end

-- Return the state of a dead letter's group before the redrive.
local function read_target_group(fields)
  local depth = read("LLEN", prefix .. ":q:" .. fields.group)
  local is_leased = read("GET", prefix .. ":lock:" .. fields.group) and depth > 0
  return {
    name = fields.group,
    depth = depth,
    is_leased = is_leased,
    leased = is_leased and math.min(depth, get_batch_size(shard, fields.group)) or 0,
    letters = {}, -- The dead letters to redrive.
    positions = {}, -- Of the messages that read_orders has read, by id.
    -- These two come from the dead letters, and only apply if the group no longer exists.
    tier = fields.tier,
    width = nil, -- The limit of a concurrent group.
  }
end

-- Return the groups with their dead letters. All type checks happen here, before any letter is moved.
local function collect_groups()
  local groups = {}
  local groups_by_name = {}
  local seen = {}
  for number = 1, count do
    local entry_id = ARGV[number + 3]
    local letter = not seen[entry_id] and read_dead_letter(entry_id, number)
    seen[entry_id] = true
    if letter then
      local group = groups_by_name[letter.fields.group]
      if not group then
        group = read_target_group(letter.fields)
        groups_by_name[group.name] = group
        table.insert(groups, group)
      end
      table.insert(group.letters, letter)
      group.width = group.width or string.match(letter.fields.width or "", "^%d+$")
      if group.width then read("HLEN", prefix .. ":wide") end -- Check the type of the key that set_width writes.
    end
  end
  return groups, groups_by_name
end

-- Return whether one of the groups has a dead letter after `last_seen`, or there are too many to tell.
local function has_unseen(groups_by_name)
  local first = "(" .. last_seen
  local total_bytes = 0
  for _ = 1, MAX_UNSEEN do
    local entries, bytes, next_first = read_dead_letters(shard, first, "+", 1)
    if #entries == 0 then return false end
    total_bytes = total_bytes + bytes
    if groups_by_name[entries[1].fields.group or ""] or total_bytes > MAX_READ_BYTES then break end
    first = next_first
  end
  return true
end

local read_count = 0
local read_bytes = 0

local function get_redriven_key(element)
  return prefix .. ":redriven:" .. string.sub(element, 1, ID_LENGTH)
end

local function parse_order(value)
  local _, _, order = parse_redriven(value)
  return order or math.huge
end

-- Return the orders of a group's first messages, with math.huge for those that have none. If the group has more
-- messages than a call may read, also return the order of the next one.
local function read_orders(group)
  if group.depth == 0 then return {}, nil end
  reset_read_budget(shard)
  local budget_bytes = shard.read_budget_bytes
  local headers, is_complete = read_window(shard, group.name)
  read_count = read_count + #headers
  read_bytes = read_bytes + budget_bytes - shard.read_budget_bytes

  local keys = {}
  for position, header in ipairs(headers) do
    keys[position] = get_redriven_key(header)
    group.positions[string.sub(header, 1, ID_LENGTH)] = position
  end
  local orders = {}
  for position, value in ipairs(redis.call("MGET", unpack(keys))) do orders[position] = parse_order(value) end
  if is_complete then return orders, nil end
  local next_element = redis.call("LINDEX", prefix .. ":q:" .. group.name, format_int(#headers))
  return orders, parse_order(redis.call("MGET", get_redriven_key(next_element))[1])
end

-- Sort a group's dead letters, and set their `ahead`. Return false if they belong behind messages that weren't read.
local function find_positions(group)
  local letters = group.letters
  table.sort(letters, function(a, b)
    if a.order ~= b.order then return a.order < b.order end
    return a.number < b.number
  end)
  local orders, next_order = read_orders(group)
  local is_too_deep = next_order and next_order < letters[#letters].order
  if is_too_deep and not group.width then return false end -- A concurrent group's order is only approximate.

  -- Each letter goes behind the last message that preceded it. The later the letter, the further back that is.
  local last_earlier = #orders
  for index = #letters, 1, -1 do
    while last_earlier > 0 and orders[last_earlier] >= letters[index].order do last_earlier = last_earlier - 1 end
    letters[index].ahead = math.max(last_earlier, group.leased)
  end
  return true
end

-- Return the groups that this call redrives, and the name of a group that is too deep, if there is one.
local function select_groups(groups)
  if not to_front then return groups, nil end
  local selected = {}
  local deep_name
  for _, group in ipairs(groups) do
    local is_budget_used = read_count >= MAX_READ or read_bytes >= MAX_READ_BYTES
    if is_budget_used then break end
    if find_positions(group) then
      table.insert(selected, group)
    else
      deep_name = group.name
    end
  end
  return selected, deep_name
end

local function find_overtaking(groups)
  local entry_ids = {}
  for _, group in ipairs(groups) do
    for _, letter in ipairs(group.letters) do
      local cause_position = group.positions[letter.cause_id]
      if cause_position and cause_position > letter.ahead then table.insert(entry_ids, letter.entry_id) end
    end
  end
  return entry_ids
end

-- Insert the messages at their positions. LINSERT would need another ACL permission.
local function insert_in_order(group)
  local list = prefix .. ":q:" .. group.name
  local letters = group.letters
  local position = letters[#letters].ahead
  local waiting = position > 0 and redis.call("LPOP", list, format_int(position)) or {}
  local function push_waiting_after(ahead)
    while position > ahead do
      redis.call("LPUSH", list, waiting[position])
      position = position - 1
    end
  end
  for index = #letters, 1, -1 do
    push_waiting_after(letters[index].ahead)
    redis.call("LPUSH", list, letters[index].fields.element)
  end
  push_waiting_after(0)
end

-- Reset the state of a head that a redriven message has displaced. If that head has halted the group, its error stays,
-- because the summary of errors finds halted groups by it. The halt's new reason says that it isn't the new head's.
local function replace_head(name)
  local record = shard.size.paused > 0 and redis.call("HGET", prefix .. ":paused", name)
  local parsed = record and parse_pause_record(record)
  if not (parsed and parsed.is_halted) then return clear_head_state(shard, { name }) end
  local halt = "halted " .. format_int(shard.now_ms) .. " " .. HALT_REDRIVEN
  redis.call("HSET", prefix .. ":paused", name, parsed.pause and halt .. "\n" .. parsed.pause or halt)
  redis.call("HDEL", prefix .. ":attempts", name)
  redis.call("HDEL", prefix .. ":failures", name)
  redis.pcall("HDEL", prefix .. ":outages", name)
end

-- If the group is being dead-lettered, stop that when its failed head returns. Until then, `doomed` must also count the
-- redriven messages, or some of those behind the failed head would run without it.
local function update_cascade(group)
  local record = has_flag(shard, "doomed") and redis.call("HGET", prefix .. ":doomed", group.name)
  if not record then return end
  local cascade_count, head_id = string.match(record, "^(%d+) (.*)$")
  local has_head = not head_id -- The record is corrupt, so clear it.
  for _, letter in ipairs(group.letters) do has_head = has_head or letter.id == head_id end
  if has_head then
    local is_redriven = true
    reduce_or_clear_cascade(shard, group.name, nil, nil, is_redriven) -- Without a count, this clears the record.
  else
    redis.call("HSET", prefix .. ":doomed", group.name, format_int(cascade_count + #group.letters) .. " " .. head_id)
  end
end

-- Schedule an unleased group in its ready set. The score of a paused or halted group is +inf, so it is never due.
local function make_due(group, tier, due_ms, has_new_head)
  local is_paused = shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group.name) == 1
  local due = is_paused and "+inf" or format_score(due_ms)
  if has_new_head and group.depth > 0 then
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
local function record_first_failures(group, has_new_head)
  for position, letter in ipairs(group.letters) do
    local first_ms = format_int(letter.first_ms)
    if group.width then
      record_first_failure(shard, get_subgroup_name(group.name, letter.id), letter.id, first_ms)
    elseif position == 1 and has_new_head then
      record_first_failure(shard, group.name, letter.id, first_ms)
    end
  end
end

local function record_redrive(group, letter)
  save_redriven(shard, letter.id, letter.redrives, letter.first_ms, letter.order)
  keep_task_record(shard, letter.id) -- A task's result must not expire while the task waits to run again.
  watch_message(shard, group.name, letter.id) -- From the receipt, the operator can later read the outcome.
  if letter.order then record_changes(shard, CHANGE_ORDERED, { letter.id }, format_int(letter.order)) end
end

local function redrive_group(group, due_ms)
  local tier = redis.call("HGET", prefix .. ":prio", group.name)
  local is_new = not tier and group.depth == 0
  if not tier then
    if is_new then
      tier = group.tier
    else
      tier = get_tier(shard, group.name, tier) -- The group has lost its tier, so search the ready sets.
    end
    redis.call("HSET", prefix .. ":prio", group.name, tier)
  end
  local elements = {}
  for index, letter in ipairs(group.letters) do elements[index] = letter.fields.element end
  local has_new_head = group.depth == 0
  if to_front then
    has_new_head = group.letters[1].ahead == 0
    insert_in_order(group)
    if has_new_head then replace_head(group.name) end
    update_cascade(group)
  else
    redis.call("RPUSH", prefix .. ":q:" .. group.name, unpack(elements))
  end
  if not group.is_leased then make_due(group, tier, due_ms, has_new_head) end
  local change_kind = to_front and CHANGE_REDRIVEN_TO_FRONT or CHANGE_REDRIVEN_TO_TAIL
  record_changes(shard, change_kind, elements, format_int(shard.now_us))
  for _, letter in ipairs(group.letters) do record_redrive(group, letter) end
  if group.width and is_new then set_width(shard, group.name, group.width) end
  increment(prefix .. ":backlog", tier, format_int(#elements))
  record_first_failures(group, has_new_head)
end

-- The tail is behind the scheduled messages that are already due, as far as one call can promote them.
if not to_front and is_scheduled_due(shard) then promote_before_publish(shard) end
local requested, groups_by_name = collect_groups()
if last_seen ~= "" and has_unseen(groups_by_name) then return { "unseen" } end
local groups, deep_name = select_groups(requested)
if #groups == 0 then return deep_name and { "deep", deep_name } or { 0 } end
local overtaking = last_seen ~= "" and find_overtaking(groups) or {}
if #overtaking > 0 then return { "overtaking", overtaking } end
local entry_ids = {}
for index, group in ipairs(groups) do
  local due_ms = shard.now - (#groups - index) / 1000 -- 1 µs apart, which keeps the order.
  redrive_group(group, due_ms)
  for _, letter in ipairs(group.letters) do table.insert(entry_ids, letter.entry_id) end
end
redis.call("XDEL", prefix .. ":dead", unpack(entry_ids))
increment_stat(shard, "redriven", #entry_ids)
wake_worker(shard)
return { #entry_ids }
