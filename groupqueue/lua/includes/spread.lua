-- spread: the arguments of publish_with with each option as one of its own, 11 per message. They are
-- sent as 7, since some services take at most 3,999 words per command and a call has up to 500
-- messages. Its `terms` are, with a space between them:
--   id            32 hex digits
--   tier          0..4     used if the group is new
--   expires_ms    integer or ""  from now; too old to be delivered then
--   due           "" | +delay_ms | epoch_ms   when it joins its group
--   hold          0 | 1    1: it joins its group now, which then waits until it is due
--   committed_ms  optional: the commit time of an outbox row, which replaces "now"; returned in `committed`, by id
local function spread(sent)
  local all = { committed = {}, unpack(sent, 1, 5) }
  for at = 6, #sent, 7 do
    local id, tier, expires_ms, due, hold, committed_ms =
      string.match(sent[at + 1], "^(%S*) (%S*) (%S*) (%S*) (%S*) ?(%d*)$")
    if committed_ms ~= "" then all.committed[id] = tonumber(committed_ms) end
    local to = #all
    all[to + 1], all[to + 2], all[to + 3], all[to + 4] = sent[at], tier, id, sent[at + 2]
    all[to + 5], all[to + 6], all[to + 7], all[to + 8] = expires_ms, due, hold, sent[at + 3]
    all[to + 9], all[to + 10], all[to + 11] = sent[at + 4], sent[at + 5], sent[at + 6]
  end
  return all
end
