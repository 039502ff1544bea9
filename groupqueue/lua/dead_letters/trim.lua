-- trim: delete dead letters that exceed the retention limits, oldest first.
-- FLAGS allow-oom
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] max_age_ms  integer or ""  maximum age
-- ARGV[2] max_count   integer or ""  maximum number to keep
-- Reply {dead letters deleted}; about 500 at most, so the caller repeats until it is 0
-- Invariants: dead letters within both limits are kept. Only a durable queue reads the entries, at most about
-- 4 MB of them.
--@include open_shard
--@include format_int
--@include increment_stat
--@include read_durable
--@include get_entry_elements
--@include record_changes
local MAX_TRIMMED = 500
local MAX_READ_BYTES = 4194304

local max_age_ms, max_count = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "dead" })
local dead, size, trimmed = shard.prefix .. ":dead", shard.size.dead, 0
local excess = max_count ~= "" and size - tonumber(max_count) or 0
local oldest_ms = max_age_ms ~= "" and shard.now_ms - tonumber(max_age_ms) or 0
if read_durable(shard) then
  local ids, bytes = {}, 0
  while #ids < math.min(size, MAX_TRIMMED) and bytes < MAX_READ_BYTES do
    local entries = redis.call("XRANGE", dead, "-", "+", "COUNT", "1")
    if #ids >= excess and tonumber(string.match(entries[1][1], "^%d+")) >= oldest_ms then break end
    local element = get_entry_elements(entries)[1]
    redis.call("XDEL", dead, entries[1][1])
    ids[#ids + 1], bytes = string.sub(element, 1, ID_LENGTH), bytes + #element
  end
  record_changes(shard, "F", ids)
  trimmed = #ids
elseif excess > 0 then
  trimmed = redis.call("XTRIM", dead, "MAXLEN", "=", format_int(size - math.min(excess, MAX_TRIMMED)))
elseif max_age_ms ~= "" and size > 0 then
  local oldest = format_int(math.max(0, oldest_ms))
  -- Redis stores streams in blocks and only accepts LIMIT when trimming whole blocks ("~"). Trim those first,
  -- then the old entries in the remaining block.
  trimmed = redis.call("XTRIM", dead, "MINID", "~", oldest, "LIMIT", format_int(MAX_TRIMMED))
  if trimmed == 0 then trimmed = redis.call("XTRIM", dead, "MINID", "=", oldest) end
end
increment_stat(shard, "trimmed", trimmed)
return { trimmed }
