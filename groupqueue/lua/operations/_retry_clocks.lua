-- Restart the time limits of failing messages after an operator has prevented their attempts.

--@define record_resume
-- Record the end of a stop ("S"), a topic's pause ("N<topic>") or a group's pause ("P<group>"). Any number of
-- messages can be affected, so each applies the record at its next claim. During resharding, one may be in transit.
--@include format_int
local function record_resume(shard, name)
  if not shard.move and redis.call("EXISTS", shard.prefix .. ":failures") == 0 then return end
  redis.call("SET", shard.prefix .. ":resumed:" .. name, format_int(shard.now_ms), "EX", "604800")
end

--@define read_failures
-- Return a head's `failures` entry, followed by its `outages` entry if it has one, or "0". Times before the last
-- resume that concerns the head are first moved up to it.
--@include format_int
--@include try_read
--@include get_parent_group
local function get_resumed_ms(shard, group)
  local family, latest_ms = shard.prefix .. ":resumed:", 0
  local keys = { family .. "S", family .. "P" .. (get_parent_group(group) or group) }
  local label = string.match(try_read("HGET", shard.prefix .. ":details", group) or "", "^%d+ ([^\n]*)")
  for topic in string.gmatch(label or "", "[^\31]+") do keys[#keys + 1] = family .. "N" .. topic end
  for _, text in ipairs(redis.call("MGET", unpack(keys, 1, math.min(#keys, 4)))) do
    latest_ms = math.max(latest_ms, tonumber(string.match(text or "", "^%d+$") or "0"))
  end
  return math.min(latest_ms, shard.now_ms)
end

local function read_failures(shard, group)
  local entries, first_ms, resumed_ms = {}, nil, nil
  for _, name in ipairs({ ":failures", ":outages" }) do
    local count, since = string.match(try_read("HGET", shard.prefix .. name, group) or "", "^(%d+) (%d+)$")
    -- An older `outages` entry is left over from an earlier head; see record_outage.
    if not count or tonumber(since) < (first_ms or 0) then break end
    first_ms, resumed_ms = tonumber(since), resumed_ms or get_resumed_ms(shard, group)
    entries[#entries + 1] = count .. " " .. (first_ms < resumed_ms and format_int(resumed_ms) or since)
    if first_ms < resumed_ms then redis.call("HSET", shard.prefix .. name, group, entries[#entries]) end
  end
  return entries[1] and table.concat(entries, " ") or "0"
end
