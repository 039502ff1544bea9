-- Queue the messages that must run alone, for the workers' isolation processes.
-- `quarantine` maps "<message id><group>" to the publish time. It is only an index: the group is parked as usual, and
-- if its entry is lost, the worker that claims it next adds it again.

--@define add_suspect
-- Add the head of a group that is being parked. A subgroup keeps its slot, or later messages would always take it.
--@include reserve_slot
local QUARANTINE_TTL_MS = "3600000"

local function add_suspect(shard, settlement)
  local key, head = shard.prefix .. ":quarantine", redis.call("LINDEX", settlement.list, "0")
  local published = string.match(string.sub(head, PUBLISHED_START, PUBLISHED_END), "^%d+$") or "0"
  -- The script has already written, so it must not fail on a wrong type.
  if type(redis.pcall("ZCARD", key)) == "table" then redis.call("DEL", key) end
  redis.call("ZADD", key, published, string.sub(head, 1, ID_LENGTH) .. settlement.group)
  redis.call("PEXPIRE", key, QUARANTINE_TTL_MS)
  reserve_slot(shard, settlement.group)
end

--@define make_suspect_picker
-- Like make_picker, but pick the oldest quarantined messages, although their groups are parked. Entries are removed
-- when they are picked or found to be outdated. They are read in pages of 100. The next page is only read if
-- this one held nothing but lower tiers; otherwise, the next call continues.
--@include try_read
--@include get_tier
--@include format_int
local function make_suspect_picker(shard, request)
  local prefix, index, skipped, has_removed = shard.prefix, 0, 0, false
  local key = prefix .. ":quarantine"
  local members = try_read("ZCARD", key) and redis.call("ZRANGE", key, "0", "99") or {}
  local function pick()
    while index < #members do
      index = index + 1
      local id, group = string.sub(members[index], 1, ID_LENGTH), string.sub(members[index], ID_LENGTH + 1)
      local is_head = string.sub(try_read("LINDEX", prefix .. ":q:" .. group, "0") or "", 1, ID_LENGTH) == id
      local tier = is_head and redis.call("EXISTS", prefix .. ":lock:" .. group) == 0 and get_tier(shard, group)
      if not tier or tonumber(tier) >= request.min_tier then
        redis.call("ZREM", key, members[index])
        has_removed = true
        local score = tier and redis.call("ZSCORE", prefix .. ":ready:" .. tier, group)
        if score and score ~= "inf" then return group, tier, score end
      end
      if index == #members and not has_removed then
        skipped = skipped + index
        members, index = redis.call("ZRANGE", key, format_int(skipped), format_int(skipped + 99)), 0
      end
    end
  end
  return pick, function() return has_removed and 0 or -1 end
end
