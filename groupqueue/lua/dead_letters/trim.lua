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
--@include record_changes
--@include read_dead_letters
local MAX_TRIMMED = 500
local MAX_READ_BYTES = 4194304

local max_age_ms = tonumber(ARGV[1])
local max_count = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "dead" })
local dead = shard.prefix .. ":dead"
local size = shard.size.dead
local excess = 0
if max_count then excess = size - max_count end
local cutoff_ms = 0
if max_age_ms then cutoff_ms = math.max(0, shard.now_ms - max_age_ms) end

-- A durable queue must also delete the rows of the messages, so it reads each entry for its message id.
local function trim_durable()
  local ids = {}
  local bytes = 0
  while #ids < math.min(size, MAX_TRIMMED) and bytes < MAX_READ_BYTES do
    local oldest = read_dead_letters(shard, "-", "+", 1)[1]
    local added_ms = tonumber(string.match(oldest.id, "^%d+"))
    local is_within_limits = #ids >= excess and added_ms >= cutoff_ms
    if is_within_limits then break end
    redis.call("XDEL", dead, oldest.id)
    local element = oldest.fields.element or ""
    ids[#ids + 1] = string.sub(element, 1, ID_LENGTH)
    bytes = bytes + #element
  end
  record_changes(shard, CHANGE_FINISHED, ids)
  return #ids
end

-- Redis stores streams in blocks and only accepts LIMIT when trimming whole blocks ("~"). Trim those first, then the
-- old entries in the remaining block.
local function trim_by_age()
  local trimmed = redis.call("XTRIM", dead, "MINID", "~", format_int(cutoff_ms), "LIMIT", format_int(MAX_TRIMMED))
  if trimmed > 0 then return trimmed end
  return redis.call("XTRIM", dead, "MINID", "=", format_int(cutoff_ms))
end

-- XTRIM applies one limit at a time. If both are exceeded, a later call applies the age limit.
local trimmed = 0
if read_durable(shard) then
  trimmed = trim_durable()
elseif excess > 0 then
  trimmed = redis.call("XTRIM", dead, "MAXLEN", "=", format_int(size - math.min(excess, MAX_TRIMMED)))
elseif max_age_ms and size > 0 then
  trimmed = trim_by_age()
end
increment_stat(shard, "trimmed", trimmed)
return { trimmed }
