-- Deduplicate, order and defer messages relayed from the outbox.

--@define find_relayed
-- find_relayed: which of a call's messages from a database are here already, or were. Returns {[id] = true},
-- or nil when their rows were read too long ago: what was done meanwhile may be forgotten.
-- `relayed` has each such message with minus the ms when it was stored, until its row is known to be deleted;
-- then with the ms when it may be forgotten, see `relay`. Each row was there when it was read, and a row that is
-- read later than that is found deleted.
--@include read
local READ_WITHIN_MS = 60000

local function find_relayed(shard, database, sent)
  if tonumber(sent[2]) < shard.now_ms - READ_WITHIN_MS then return nil end
  local relayed, known = shard.prefix .. ":relayed:" .. database, {}
  if read("ZCARD", relayed) == 0 then return known end
  for at = 8, #sent, 11 do
    if redis.call("ZSCORE", relayed, sent[at]) then known[sent[at]] = true end
  end
  return known
end

--@define record_relayed
-- record_relayed: remember which of a call's messages from a database are here now; `known` are those that were,
-- see find_relayed. A duplicate is remembered as well: its key may be forgotten before its row is deleted.
-- Those in `deleted`, a text, have no rows any more: see expire_relayed.
--@include format_int
--@include expire_relayed
local function record_relayed(shard, database, known, fresh, duplicates, sent, deleted)
  local relayed = shard.prefix .. ":relayed:" .. database
  for _, m in ipairs(fresh) do known[m.id] = true end
  for at = 1, #duplicates, 2 do known[sent[8 + duplicates[at] * 11]] = true end
  for id in pairs(known) do redis.call("ZADD", relayed, "NX", format_int(-shard.now_ms), id) end
  expire_relayed(shard, relayed, string.gmatch(deleted, "%S+"))
end

--@define expire_relayed
-- expire_relayed: forget messages from a database a minute after their rows were deleted, when no call can come
-- any more that has read them; `deleted` iterates over the ids of more such messages.
--@include format_int
local FORGOTTEN_AFTER_MS = 60000

local function expire_relayed(shard, relayed, deleted)
  for id in deleted do redis.call("ZADD", relayed, "XX", format_int(shard.now_ms + FORGOTTEN_AFTER_MS), id) end
  redis.call("ZREMRANGEBYSCORE", relayed, "0", format_int(shard.now_ms))
end

--@define order_rows
-- order_rows: sort new messages from a database into the order in which they would have joined their groups, had
-- each been sent at its commit. outbox/ordering.py applies the same rule across calls.
-- Invariants: no message overtakes an earlier unscheduled one of its group, nor an earlier one with the same delay, even
-- if their publishers' clocks disagree. For that, `relayed` keeps the last commit time per delay and group for a
-- minute. Returns the members and scores that the caller has to add to it.
-- The half millisecond marks a valid score: resharding copies the members with new, whole scores.
local COMMIT_KEPT_MS = 60000.5

local function keep_delay_order(shard, relayed, scores, m)
  local member = m.delay_ms .. " " .. m.group
  if redis.sha1hex then member = redis.sha1hex(member) end -- fakeredis has no sha1hex
  local last = scores[member] or tonumber(redis.call("ZSCORE", relayed, member)) or 0
  local from_ms = m.committed_ms
  if last % 1 ~= 0 and last - COMMIT_KEPT_MS > from_ms then
    -- Equal due times are ordered by id, which another publisher took from its own clock.
    from_ms = math.min(last - COMMIT_KEPT_MS + (scores[member] and 0 or 1), shard.now_ms)
  end
  scores[member] = from_ms + COMMIT_KEPT_MS
  m.due_ms = from_ms + m.delay_ms
  m.due = m.due_ms > shard.now_ms and m.due_ms or nil
end

local function order_rows(shard, database, fresh)
  local relayed = shard.prefix .. ":relayed:" .. database
  local scores, floors, has_overdue = {}, {}, false
  for _, m in ipairs(fresh) do
    local is_scheduled = m.due_ms and m.due_ms > m.committed_ms and not m.hold
    if is_scheduled and m.delay_ms and m.group ~= m.id then keep_delay_order(shard, relayed, scores, m) end
    m.joins_ms = math.max(floors[m.group] or 0, m.committed_ms)
    m.tie_ms = m.joins_ms
    if not is_scheduled then
      floors[m.group] = m.joins_ms
    elseif not m.due then
      m.joins_ms = math.max(m.joins_ms + 1, m.due_ms)
      m.tie_ms = m.due_ms
      has_overdue = true
    end
  end
  if has_overdue then
    table.sort(fresh, function(a, b)
      if a.joins_ms ~= b.joins_ms then return a.joins_ms < b.joins_ms end
      if a.tie_ms ~= b.tie_ms then return a.tie_ms < b.tie_ms end
      return a.number < b.number
    end)
  end
  return scores
end

--@define split_by_capacity
-- split_by_capacity: which of a call's new messages from a database are left to wait there, as their groups are full.
-- Returns the others, and the numbers of these. What follows one of them in its group waits as well.
--@include read
local function split_by_capacity(shard, fresh, max_depth)
  local others, full, room = {}, {}, {}
  for _, m in ipairs(fresh) do
    local left = room[m.group] or max_depth - read("LLEN", shard.prefix .. ":q:" .. m.group)
    if left >= 0 and (m.hold or not m.due) then left = left - 1 end
    room[m.group] = left
    if left < 0 then full[#full + 1] = m.number else others[#others + 1] = m end
  end
  return others, full
end
