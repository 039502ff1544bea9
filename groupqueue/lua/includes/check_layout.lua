-- check_layout: refuse a call whose shard was chosen by another layout than the stored one.
-- That is "<version> <shards>", or "<version> <shards> <former number> listing | moving | moved"; a queue without
-- one has one shard. KEYS[2] is "<prefix>:#<the caller's layout, without version>"; a call without it means "1".
-- Sets `shard.number`, and while groups are to move `shard.move`.
--@include refuse
--@lazy survived_failover
local function check_layout(shard, stored)
  local layout = string.match(stored or "0 1", "^%d+ (.*)$") or "?"
  shard.number = tonumber(string.match(shard.prefix, "(%d+)}$") or "0")
  local shards, former, phase = string.match(layout, "^(%S*) ?(%d*) ?(%a*)")
  local said = KEYS[2] and string.sub(KEYS[2], #shard.prefix + 3) or "1"
  -- Where the number alone leads to the right shard, a publisher need not know of the change.
  if said ~= layout and not (said == shards and not KEYS[3] and (phase == "moved" or former == shards)) then
    refuse(shard, "SHARDS", stored or "", not stored and "the queue has one shard, or no worker has served it yet"
      or "the queue's number of shards is " .. shards .. (string.find(phase, "ing$") and " once reshard has ended" or "")
      .. ": give this process that number, and start it anew")
  end
  if phase == "listing" or phase == "moving" then
    -- The phase alone reroutes nothing, as it may not be replicated yet: groups stay until the list is sealed.
    local listed = phase == "moving" and redis.call("HGET", shard.prefix .. ":move", "listed") or ""
    local is_sealed = listed == "all" or survived_failover(string.match(listed, "^prepared (.*)$"))
    shard.move = { shards = tonumber(shards), former = tonumber(former), phase = phase, is_listing = not is_sealed }
  end
end
