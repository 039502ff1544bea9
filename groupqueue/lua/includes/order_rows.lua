-- order_rows: sort new messages from a database into the order in which they would have joined their groups, had
-- each been sent at its commit. outbox/ordering.py applies the same rule across calls.
-- Keeps: no message overtakes an earlier unscheduled one of its group, nor an earlier one with the same delay, even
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
