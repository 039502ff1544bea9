-- sent_message: a message of publish_with as a table, given the arguments as `spread` returns them.
-- In a queue with a layout a dedup key is one of its group: "<key>\255<group, if it has one>".
--@include digits
local function sent_message(shard, sent, number, layout)
  local at, m = 6 + number * 11, {}
  m.group, m.tier, m.id, m.body = sent[at], sent[at + 1], sent[at + 2], sent[at + 3]
  local expires_ms, due = sent[at + 4], sent[at + 5]
  m.committed_ms = math.min(sent.committed[m.id] or shard.now_ms, shard.now_ms)
  m.expires = expires_ms ~= "" and string.format("%013d", m.committed_ms + tonumber(expires_ms)) or "0000000000000"
  if due ~= "" then
    m.delay_ms = string.sub(due, 1, 1) == "+" and tonumber(due)
    m.due_ms = tonumber(due) + (m.delay_ms and m.committed_ms or 0)
    if m.due_ms > shard.now_ms then m.due = m.due_ms end
  end
  m.hold, m.dedup_key, m.dedup_ms = sent[at + 6] == "1", sent[at + 7], sent[at + 8]
  if layout and m.dedup_key ~= "" then
    m.bare_key, m.dedup_key = m.dedup_key, m.dedup_key .. "\255" .. (m.group == m.id and "" or m.group)
  end
  m.by_key, m.digest = string.match(sent[at + 9], "^(%*?)(.*)$")
  m.width = sent[at + 10]
  m.element = m.id .. digits(shard.now_ms) .. m.expires .. m.body
  return m
end
