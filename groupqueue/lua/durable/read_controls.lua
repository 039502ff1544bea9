-- read_controls: read a shard's stop, pauses and rate limits, one page per call.
-- FLAGS allow-oom
-- KEYS[1] prefix        routing key of the shard
-- ARGV[1] marker        string   id of the sequence of calls, or ""; see advance_marker in durable/_kept.lua
-- ARGV[2] step          integer  number of this call in the sequence
-- ARGV[3] database      string   database name
-- ARGV[4] mirror_token  string   the saved mirror token, or ""
-- ARGV[5] cursor        string   "" at first; then "P" (pauses) or "R" (rate limits), followed by an HSCAN cursor
-- Reply {"ok", next cursor or "" at the end, {name, value, …}, now_ms, suffix for a new mirror token}
--   | {"missing"} if the shard lacks the token | {"lost"}
--   The names are "S" (stop), "N" (all paused topics), "P<group>" (pause) and "R<group>" (rate limit; the queue's
--   has no group).
-- Invariants: only the marker is written. Halts are left out.
-- The relay mirrors these controls in the database, and stores a mirror token in both places. A shard that lacks the
-- token has lost data, so its controls must not replace the mirror; see durable/_controls.lua.
--@include open_shard
--@include has_flag
--@include has_controls
--@include get_mirror_token_suffix
--@include advance_marker
local marker = ARGV[1]
local step = tonumber(ARGV[2])
local database = ARGV[3]
local mirror_token = ARGV[4]
local cursor = ARGV[5]
local shard = open_shard(KEYS[1], { "paused", "rates", "meta" })
if marker ~= "" then
  -- Record this step. If the previous step is missing, the shard has lost writes during the sequence of calls.
  if not advance_marker(shard, marker, step) then return { "lost" } end
end
if not has_controls(shard, database, mirror_token) then return { "missing" } end

local items = {}

local function add(name, value)
  if not value then return end
  items[#items + 1] = name
  items[#items + 1] = value
end

-- Add a page of pauses, and return the next HSCAN cursor.
local function add_pauses(position)
  local next_position, fields = unpack(redis.call("HSCAN", shard.prefix .. ":paused", position, "COUNT", "500"))
  for index = 1, #fields, 2 do
    local group = fields[index]
    -- If a group is both halted and paused, the pause is on the second line.
    local last_line = string.match(fields[index + 1], "[^\n]*$")
    local is_queue_flags = group == ""
    if not is_queue_flags and string.sub(last_line, 1, 6) == "paused" then add(CONTROL_PAUSE .. group, last_line) end
  end
  return next_position
end

-- Add a page of rate limits, and return the next HSCAN cursor.
local function add_rate_limits(position)
  local next_position, fields = unpack(redis.call("HSCAN", shard.prefix .. ":rates", position, "COUNT", "500"))
  for index = 1, #fields, 2 do add(CONTROL_RATE .. fields[index], fields[index + 1]) end
  return next_position
end

local suffix = get_mirror_token_suffix(shard) -- Ties a token to the current shard layout.
if cursor == "" then
  if has_flag(shard, "stopped") then add(CONTROL_STOP, redis.call("HGET", shard.prefix .. ":meta", "stopped")) end
  if has_flag(shard, "topics") then add(CONTROL_TOPIC_PAUSE, redis.call("HGET", shard.prefix .. ":meta", "topics")) end
  cursor = "P0"
end
-- A scan starts and ends at "0". The call that reads the last pauses also reads the first rate limits.
local kind, position = string.match(cursor, "^(%a)(%d+)$")
if kind == "P" then
  position = add_pauses(position)
  if position ~= "0" then return { "ok", "P" .. position, items, shard.now_ms, suffix } end
end
position = add_rate_limits(position)
if position ~= "0" then return { "ok", "R" .. position, items, shard.now_ms, suffix } end
return { "ok", "", items, shard.now_ms, suffix }
