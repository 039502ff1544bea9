-- Read the server's memory use, and the record of evicted results.

--@define read_memory
-- Return {bytes that count towards maxmemory, maxmemory, 1 if the server's policy evicts keys or else 0}, or {} if the
-- server doesn't report its memory use.
local function read_memory()
  local info = redis.pcall("INFO", "memory")
  if type(info) ~= "string" then return {} end
  local used = tonumber(string.match(info, "\nused_memory:(%d+)"))
  local limit = tonumber(string.match(info, "\nmaxmemory:(%d+)"))
  if not used or not limit then return {} end
  local exempt = tonumber(string.match(info, "\nmem_not_counted_for_evict:(%d+)")) or 0
  local policy = string.match(info, "\nmaxmemory_policy:(%S+)") or "noeviction"
  return { used - exempt, limit, policy == "noeviction" and 0 or 1 }
end

--@define read_eviction
-- Return {the time of the last eviction, the minimum age in ms of the results that it deleted}, or {0, 0} if no results
-- were evicted within a day.
--@include try_read
local EVICTION_REPORT_MS = 86400000

local function read_eviction(shard)
  local stored = try_read("HMGET", shard.prefix .. ":meta", "evicted") or {}
  local at_ms, age_ms = string.match(stored[1] or "", "^(%d+) (%d+)$")
  if not at_ms or math.abs(shard.now_ms - tonumber(at_ms)) > EVICTION_REPORT_MS then return { 0, 0 } end
  return { tonumber(at_ms), tonumber(age_ms) }
end
