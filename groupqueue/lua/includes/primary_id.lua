-- primary_id: return an id that changes with every failover, including one back to this server, or "unknown" if the
-- user may not send INFO.
local function primary_id()
  local info = redis.pcall("INFO", "server", "replication")
  local run_id = type(info) == "string" and string.match(info, "run_id:(%x+)")
  if not run_id then return "unknown" end
  return run_id .. (string.match(info, "master_replid2:(%x+)") or "")
end
