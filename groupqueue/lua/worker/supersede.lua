-- supersede: remove the superseded messages of leased groups, and read the next candidates.
-- Scripts cannot read topics. A worker therefore reads the candidates first, and names the survivor in its next call.
-- The candidates are the messages after the head that could replace it. The survivor is the candidate that does.
-- For example, with messages A, B and C, the first call has position 0 and returns B and C. The second call names C
-- at position 2, which removes A and B. A redriven message is a dead letter that was returned to its group.
-- FLAGS allow-oom
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] queue_rate  string   "<interval in µs> <burst>", or "" for no limit
-- ARGV[2] group_rate  string   same format as queue_rate
-- ARGV[3] count       integer  number of leases, 1..400
-- then per lease:
--   group       string
--   token       integer
--   position    0..1000, the index of the survivor; the messages before it are removed
--   id          the survivor's id
--   limit       0..1000, how many candidates to read after the survivor
--   window_ms   the handler's window, which the survivor must not restart, or 0
--   deliveries  1 or more, the survivor's delivery count if it replaces the head; includes inherited crashes
--   kind        "message", "task", or "result" for a task whose removed calls must report the survivor's result
--   any_order   1 if the group's messages are interchangeable, so that an older one may replace a newer one, or 0
--   tracks_ids  1 to store the ids of the removed messages with the survivor, for `once` to record, or 0
-- Reply {{status, ids, failed_ms, element, …}, …}, one per lease. With `tracks_ids`, `ids` names the messages that the
-- head has replaced under any lease, separated by spaces. Otherwise it is "". If this call has replaced a failing head,
-- `failed_ms` is when its streak began; see worker/_streaks.lua. Otherwise it is 0. The status is one of:
--   "ok"     the survivor is the head, and no candidates follow the returned ones
--   "more"   the survivor is the head, and more candidates may follow
--   "moved"  the survivor has moved or expired, so nothing was removed
--   "stale"  the lease has ended
-- Invariants: requires the token. The lease keeps its token and deadline, and covers only the head afterwards. A
-- survivor starts with no failures. A call reads about 10,000 messages, 1,000 tasks with results or 4 MB.
--@include open_shard
--@include try_read
--@include format_int
--@include increment
--@include increment_stat
--@include get_tier
--@include get_width
--@include get_batch_size
--@include clear_head_state
--@include is_expired
--@include append_batch
--@include parse_timestamps
--@include record_removed
--@include is_cancelled
--@lazy forget_start
--@lazy record_cancelled
--@include record_changes
--@include take_snooze
--@include inherit_streak
--@lazy refund_rates
--@lazy save_gathering
--@lazy link_tasks
--@lazy mark_merged
--@include is_kept
--@lazy predates_loss
local FIRST_LEASE_OFFSET = 4
local ARGUMENTS_PER_LEASE = 10
local LINK_COST = 10 -- Linking a task takes this many times the work of removing a message.

local queue_rate = ARGV[1]
local group_rate = ARGV[2]
local count = tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local rows = {}
local superseded = 0
local released = 0
-- How many more candidates, and bytes of candidates, this call may read.
shard.lease_budget = 10000
shard.lease_budget_bytes = 4194304

local function is_uuid7(id)
  return string.sub(id, 13, 13) == "7"
end

local function was_redriven(element)
  return redis.call("EXISTS", prefix .. ":redriven:" .. string.sub(element, 1, ID_LENGTH)) == 1
end

-- Other clients may use random ids, which say nothing about age.
local function has_older_id(id, previous_id)
  return id < previous_id and is_uuid7(id) and is_uuid7(previous_id)
end

local function is_older(request, id, published_ms, previous_id, previous_published_ms)
  if published_ms < previous_published_ms then return true end
  if not has_older_id(id, previous_id) then return false end
  if published_ms == previous_published_ms then return true end
  -- After a loss, a stalled sender can store a finished message again, with a new publish time. With `tracks_ids`, the
  -- inbox reveals such a message, and restored messages must merge as they did before the loss.
  return not request.tracks_ids and predates_loss(shard, id)
end

-- Return whether a stored message may replace `previous`, the message before it in its group.
local function can_supersede(request, element, previous)
  local id = string.sub(element, 1, ID_LENGTH)
  local previous_id = string.sub(previous, 1, ID_LENGTH)
  local published_ms, expires_ms = parse_timestamps(element)
  local previous_published_ms, previous_expires_ms = parse_timestamps(previous)
  -- The survivor must last as long as the message that it replaces.
  if expires_ms < previous_expires_ms then return false end
  -- A durable queue keeps copies of messages in a database, but not of those that periodic schedules publish. If the
  -- database would restore the replaced message after a loss, it must restore the survivor too.
  if not is_kept(shard, id) and is_kept(shard, previous_id) then return false end
  -- A delayed or redriven message can be behind a newer one, which it must not replace.
  if not request.any_order and is_older(request, id, published_ms, previous_id, previous_published_ms) then
    return false
  end
  if published_ms > previous_published_ms then return true end
  -- The times don't prove that the message is newer. Its position does, unless it was redriven.
  return not was_redriven(element)
end

-- Return the ids that save_superseded_ids has stored for a message, or nil.
local function read_superseded_ids(id)
  return try_read("HGET", prefix .. ":task:" .. id, "superseded") or nil
end

-- Store the ids of removed messages with their survivor, where each of its deliveries finds them. The ids that the old
-- head had replaced aren't passed on, because the worker has recorded them before this call. That bounds the field.
local function save_superseded_ids(survivor_id, removed)
  -- After a redrive, an earlier survivor can be behind the head, with ids that no worker has recorded.
  local ids = { read_superseded_ids(survivor_id) }
  for index, element in ipairs(removed) do
    local id = string.sub(element, 1, ID_LENGTH)
    table.insert(ids, id)
    local inherited_ids = index > 1 and read_superseded_ids(id)
    if inherited_ids then table.insert(ids, inherited_ids) end
  end
  redis.pcall("HSET", prefix .. ":task:" .. survivor_id, "superseded", table.concat(ids, " "))
end

-- Return a lease's row of the reply. Its elements are the messages that can each supersede the message before.
local function read_candidates(request, head)
  local superseded_ids = request.tracks_ids and read_superseded_ids(request.id) or ""
  local failed_ms = request.failed_ms or 0
  local row = { "ok", superseded_ids, failed_ms }
  if request.limit == 0 then return row end
  if get_width(shard, request.group) then return row end -- A concurrent group doesn't coalesce.
  local cost = request.kind == "result" and LINK_COST or 1
  local limit = math.min(request.limit, math.floor(shard.lease_budget / cost))
  local elements = { head }
  local token = nil -- Only read the messages, without adding them to the lease.
  -- Append up to `limit` messages after the head to `elements`, and deduct their size from the byte budget.
  local added = append_batch(shard, elements, request.group, token, #elements, #elements + limit)
  shard.lease_budget = shard.lease_budget - added * cost
  local first_candidate = elements[2]
  for index = 2, #elements do
    if not can_supersede(request, elements[index], elements[index - 1]) then return row end
    -- can_replace_head never removes a redriven message that follows the head. Offer that message alone, so that it
    -- becomes the head first. Otherwise, the worker would choose a later survivor and be rejected every time.
    local is_second_candidate = index == 3
    if is_second_candidate and was_redriven(first_candidate) then
      return { "more", superseded_ids, failed_ms, first_candidate }
    end
    table.insert(row, elements[index])
  end
  local has_reached_limit = added == limit or shard.lease_budget_bytes <= 0
  if has_reached_limit then row[1] = "more" end
  return row
end

-- Release all the messages of a batch except its head, and count them in `released`.
local function shrink_lease(group)
  local extra = get_batch_size(shard, group) - 1
  if extra == 0 then return end
  redis.call("DEL", prefix .. ":batch:" .. group)
  refund_rates(shard, { { group = group, count = extra } }, queue_rate, group_rate)
  released = released + extra
end

-- Record the cancelled tasks among removed elements, and return the other elements.
local function exclude_cancelled(request, elements)
  local others = {}
  for index, element in ipairs(elements) do
    if is_cancelled(element) then
      forget_start(shard, element, request.token)
      record_cancelled(shard, request.group, element, { state = "ended", is_behind = index > 1 })
    else
      others[#others + 1] = element
    end
  end
  return others
end

-- Remove the messages before the survivor, count them in `superseded`, and return their elements, both with and
-- without any cancelled tasks. Set `request.failed_ms` if the old head was failing.
local function remove_superseded(request)
  local group = request.group
  local position = request.position
  local survivor_id = request.id
  local removed = redis.call("LPOP", prefix .. ":q:" .. group, format_int(position))
  -- The survivor inherits the time at which the old head was first snoozed, or else began to fail.
  local snoozed_ms = take_snooze(shard, group, removed[1])
  if snoozed_ms then
    redis.call("ZADD", prefix .. ":snoozed", snoozed_ms, survivor_id .. group)
  else
    request.failed_ms = inherit_streak(shard, group, removed[1], survivor_id)
  end
  local is_behind = is_cancelled(removed[1]) -- If so, the head's attempts belong to none of the superseded messages.
  local replaced = exclude_cancelled(request, removed)
  -- Add the messages to the history and to a durable queue's journal, in which a task's entry names its survivor.
  record_removed(shard, group, replaced, "superseded", is_behind)
  local is_task = request.kind ~= "message"
  record_changes(shard, CHANGE_FINISHED, replaced, is_task and survivor_id or "")
  clear_head_state(shard, { group })
  redis.call("HSET", prefix .. ":attempts", group, request.deliveries)
  increment(prefix .. ":backlog", get_tier(shard, group), format_int(-position))
  superseded = superseded + #replaced
  return removed, replaced
end

-- Replace the records of removed tasks with links, so that they report the survivor's result; see tasks/_links.lua.
local function link_to_survivor(group, removed, survivor_id)
  local links = {}
  for index, element in ipairs(removed) do
    links[index] = { id = string.sub(element, 1, ID_LENGTH), target = survivor_id, group = group, kind = "superseded" }
  end
  link_tasks(shard, links)
end

-- Return whether the survivor may still replace the messages before it, which the worker read in an earlier call.
local function can_replace_head(request, survivor)
  if is_expired(shard, survivor) then return false end
  if get_width(shard, request.group) then return false end -- The group has become concurrent.
  if request.position == 1 then return true end
  -- A redrive inserts a message after the head, and a cancellation can then move the survivor back to its old
  -- position. The worker may not have seen the redriven message, so it must not be removed.
  local second = redis.call("LINDEX", prefix .. ":q:" .. request.group, "1")
  return not was_redriven(second)
end

-- Process one lease, and return its row of the reply.
local function supersede(request)
  local group = request.group
  local id = request.id
  if try_read("GET", prefix .. ":lock:" .. group) ~= request.token then return { "stale", "", 0 } end
  shrink_lease(group)
  -- The survivor may have moved, because a redrive to the front inserts messages after the leased head.
  local survivor = try_read("LINDEX", prefix .. ":q:" .. group, format_int(request.position))
  if not survivor or string.sub(survivor, 1, ID_LENGTH) ~= id then return { "moved", "", 0 } end
  if request.position > 0 then
    if not can_replace_head(request, survivor) then return { "moved", "", 0 } end
    local removed, replaced = remove_superseded(request)
    if request.tracks_ids then save_superseded_ids(id, removed) end
    if request.kind == "result" and #replaced > 0 then link_to_survivor(group, replaced, id) end
    -- Record that a task stands for other calls, so that cancelling it doesn't discard their work. The mark also makes
    -- the key with the superseded ids migrate and expire.
    local is_task = request.kind ~= "message"
    if is_task or request.tracks_ids then mark_merged(shard, group, id, is_task) end
    if request.window_ms > 0 then
      local ended_window = { id = id, due_ms = 0, checked = 0 } -- Keeps the survivor from waiting again.
      save_gathering(shard, group, ended_window, request.window_ms)
    end
  end
  return read_candidates(request, survivor)
end

for number = 1, count do
  local first = FIRST_LEASE_OFFSET + (number - 1) * ARGUMENTS_PER_LEASE
  local group, token, position, id, limit, window_ms, deliveries, kind, any_order, tracks_ids =
    unpack(ARGV, first, first + ARGUMENTS_PER_LEASE - 1)
  rows[number] = supersede({ group = group, token = token, position = tonumber(position), id = id,
    limit = tonumber(limit), window_ms = tonumber(window_ms), deliveries = deliveries, kind = kind,
    any_order = any_order == "1", tracks_ids = tracks_ids == "1" })
end
increment_stat(shard, "superseded", superseded)
-- A superseded message also counts as delivered and acknowledged, like any other message that has been handled.
increment_stat(shard, "delivered", superseded)
increment_stat(shard, "acked", superseded)
increment_stat(shard, "released", released)
return rows
