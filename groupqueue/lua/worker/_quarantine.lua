-- Queue the messages that must run alone, for the workers' isolation processes.
-- `quarantine` maps "<message id><group>" to the publish time. It is only an index: the group is parked as usual, and
-- if its entry is lost, the worker that claims it next adds it again.

--@define add_suspect
-- Add the head of a group that is being parked. In a concurrent group, the message keeps its slot (its share of the
-- group's concurrency), or later messages would always take that slot.
--@include reserve_slot
local QUARANTINE_TTL_MS = "3600000"

local function add_suspect(shard, settlement)
  local key = shard.prefix .. ":quarantine"
  local head = redis.call("LINDEX", settlement.list, "0")
  local published = string.match(string.sub(head, PUBLISHED_START, PUBLISHED_END), "^%d+$") or "0"
  -- The script has already written, so it must not fail on a wrong type.
  if type(redis.pcall("ZCARD", key)) == "table" then redis.call("DEL", key) end
  redis.call("ZADD", key, published, string.sub(head, 1, ID_LENGTH) .. settlement.group)
  redis.call("PEXPIRE", key, QUARANTINE_TTL_MS)
  reserve_slot(shard, settlement.group)
end

--@define make_suspect_picker
-- Return two functions with which a claim picks quarantined messages, although their groups are parked. They replace
-- those of make_picker in worker/_claim.lua:
--   pick         returns the group, tier and ready score of the oldest message, or nil. It removes that entry, and any
--                entries before it that are outdated or whose group is paused or halted
--   get_wait_ms  returns 0 if another call may find more, otherwise WAIT_INDEFINITELY
--@include try_read
--@include get_tier
--@include format_int
local SUSPECT_PAGE_SIZE = 100

-- Return the group and tier of an entry, or nil if it is outdated: the message is leased or no longer the head.
local function locate_suspect(shard, member)
  local id = string.sub(member, 1, ID_LENGTH)
  local group = string.sub(member, ID_LENGTH + 1)
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. group, "0") or ""
  if string.sub(head, 1, ID_LENGTH) ~= id then return nil end
  if redis.call("EXISTS", shard.prefix .. ":lock:" .. group) == 1 then return nil end
  return group, get_tier(shard, group)
end

local function make_suspect_picker(shard, request)
  local key = shard.prefix .. ":quarantine"
  local unchecked = {} -- The rest of the current page.
  local next_rank = 0
  local has_removed = false

  local function read_page()
    unchecked = redis.call("ZRANGE", key, format_int(next_rank), format_int(next_rank + SUSPECT_PAGE_SIZE - 1))
    next_rank = next_rank + #unchecked
  end

  local function pick()
    while #unchecked > 0 do
      local member = table.remove(unchecked, 1)
      local group, tier = locate_suspect(shard, member)
      local is_for_other_workers = group and tonumber(tier) < request.min_tier
      if not is_for_other_workers then
        redis.call("ZREM", key, member)
        has_removed = true
        local score = group and redis.call("ZSCORE", shard.prefix .. ":ready:" .. tier, group)
        local is_paused_or_halted = score == "inf"
        if score and not is_paused_or_halted then return group, tier, score end
      end
      -- One page per call is enough, unless nothing was removed: the next call would then read the same page.
      if #unchecked == 0 and not has_removed then read_page() end
    end
    return nil
  end

  local function get_wait_ms()
    if has_removed then return 0 end -- More entries may follow.
    return WAIT_INDEFINITELY
  end

  if try_read("ZCARD", key) then read_page() end
  return pick, get_wait_ms
end
