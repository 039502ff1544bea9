-- trim: delete dead letters that exceed the retention limits, oldest first.
-- FLAGS allow-oom
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] max_age_ms  integer or ""  maximum age
-- ARGV[2] max_count   integer or ""  maximum number to keep
-- Reply {dead letters deleted}; about 500 at most, so the caller repeats until it is 0
-- Invariants: dead letters within both limits are kept. Entries are not read, so their size does not matter.
--@include open_shard
--@include format_int
--@include increment_stat
local MAX_TRIMMED = 500

local max_age_ms, max_count = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "dead" })
local dead, size, trimmed = shard.prefix .. ":dead", shard.size.dead, 0
local excess = max_count ~= "" and size - tonumber(max_count) or 0
if excess > 0 then
  trimmed = redis.call("XTRIM", dead, "MAXLEN", "=", format_int(size - math.min(excess, MAX_TRIMMED)))
elseif max_age_ms ~= "" and size > 0 then
  local oldest = format_int(math.max(0, shard.now_ms - tonumber(max_age_ms)))
  -- Redis stores streams in blocks and only accepts LIMIT when trimming whole blocks ("~"). Trim those first,
  -- then the old entries in the remaining block.
  trimmed = redis.call("XTRIM", dead, "MINID", "~", oldest, "LIMIT", format_int(MAX_TRIMMED))
  if trimmed == 0 then trimmed = redis.call("XTRIM", dead, "MINID", "=", oldest) end
end
increment_stat(shard, "trimmed", trimmed)
return { trimmed }
