-- survived_failover: return whether a marker, given as the primary_id stored in it, was written by an earlier primary.
-- Such a marker has been replicated, so that primary may have taken the step that it announces.
--@include primary_id
local function survived_failover(writer)
  if not writer or writer == "unknown" then return false end
  local current = primary_id()
  return current ~= "unknown" and current ~= writer
end
