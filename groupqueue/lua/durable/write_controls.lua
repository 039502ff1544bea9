-- write_controls: restore mirrored controls, and store a mirror token that proves that the shard has all of them.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] marker    string   id of the sequence of calls; see advance_marker in durable/_kept.lua
-- ARGV[2] step      integer  number of this call in the sequence
-- ARGV[3] database  string   database name
-- ARGV[4] controls  string   see apply_controls in durable/_controls.lua, or ""
-- ARGV[5] saved     string   the saved mirror token, or ""
-- ARGV[6] new_token string   the mirror token to store, or ""
-- Reply {"ok"} | {"lost"}
-- Invariants: recent tokens stay valid, because the caller may fail to save the new one.
-- Controls are the stop, pauses and rate limits, which the relay mirrors in the database. It stores each token here
-- and then saves it in the database, so a shard that lacks the saved token has lost data.
--@include open_shard
--@include advance_marker
--@include apply_controls
local MAX_MIRROR_TOKENS = 16
local BEFORE_ALL_TOKENS = "000000000000" -- A token's time, which has_controls compares.

local marker = ARGV[1]
local step = tonumber(ARGV[2])
local database = ARGV[3]
local controls = ARGV[4]
local saved = ARGV[5]
local new_token = ARGV[6]
local shard = open_shard(KEYS[1], { "prio", "paused", "rates", "meta", "ready:0", "ready:1", "ready:2", "ready:3",
  "ready:4" })
-- Record this step. If the previous step is missing, the shard has lost writes during the sequence of calls.
if not advance_marker(shard, marker, step) then return { "lost" } end
apply_controls(shard, controls)
if new_token == "" then return { "ok" } end

-- List the saved token first, and then the later tokens, any of which a relay may yet save. Tokens sort by time.
local meta = shard.prefix .. ":meta"
local field = "controls " .. database
-- Another relay may have saved a first token meanwhile. If only a later token were listed, has_controls would conclude
-- that the database has gone back in time, and miss a loss.
if saved == "" then saved = BEFORE_ALL_TOKENS end
local tokens = { saved }
for other in string.gmatch(redis.call("HGET", meta, field) or "", "%S+") do
  if other > saved and other ~= new_token then tokens[#tokens + 1] = other end
end
-- If the list is full, drop the oldest token after the saved one.
if #tokens >= MAX_MIRROR_TOKENS then table.remove(tokens, 2) end
if new_token ~= saved then tokens[#tokens + 1] = new_token end
-- `mirrored` makes record_control remember which controls an operator removes.
redis.call("HSET", meta, field, table.concat(tokens, " "), "mirrored", "1")
-- The shard has all controls, so it no longer needs the list of those that have been restored.
redis.call("UNLINK", shard.prefix .. ":restored:" .. database)
return { "ok" }
