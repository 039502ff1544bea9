-- trim: throw old dead letters away, the oldest first.
-- FLAGS allow-oom
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] max_age_ms  integer or ""  dead letters older than that are thrown away
-- ARGV[2] max_count   integer or ""  how many dead letters may stay
-- Reply {dead letters thrown away}; about 500 at most: the caller repeats the call until it is 0
-- Invariants: dead letters within both limits. None is read, so their size does not matter.
--@include open_shard
--@include format_int
--@include increment_stat
local MAX_TRIMMED = 500

local shard = open_shard(KEYS[1], { "dead" })
local dead, size, trimmed = shard.prefix .. ":dead", shard.size.dead, 0
local over = ARGV[2] ~= "" and size - tonumber(ARGV[2]) or 0
if over > 0 then
  trimmed = redis.call("XTRIM", dead, "MAXLEN", "=", format_int(size - math.min(over, MAX_TRIMMED)))
elseif ARGV[1] ~= "" and size > 0 then
  local oldest = format_int(math.max(0, shard.now_ms - tonumber(ARGV[1])))
  -- The server keeps a stream in blocks. It takes LIMIT only when whole blocks are trimmed ("~"), so
  -- these go first, and then what is too old in the block that is left.
  trimmed = redis.call("XTRIM", dead, "MINID", "~", oldest, "LIMIT", format_int(MAX_TRIMMED))
  if trimmed == 0 then trimmed = redis.call("XTRIM", dead, "MINID", "=", oldest) end
end
increment_stat(shard, "trimmed", trimmed)
return { trimmed }
