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
--@include open_shard
--@include advance_marker
--@include apply_controls
local MAX_MIRROR_TOKENS = 16

local marker, step, database = ARGV[1], tonumber(ARGV[2]), ARGV[3]
local controls, saved, new_token = ARGV[4], ARGV[5], ARGV[6]
local shard = open_shard(KEYS[1], { "prio", "paused", "rates", "meta", "ready:0", "ready:1", "ready:2", "ready:3",
  "ready:4" })
if not advance_marker(shard, marker, step) then return { "lost" } end
apply_controls(shard, controls)
if new_token == "" then return { "ok" } end

local meta, field = shard.prefix .. ":meta", "controls " .. database
local tokens = saved ~= "" and { saved } or {}
for other in string.gmatch(redis.call("HGET", meta, field) or "", "%S+") do
  if other > saved and other ~= new_token then tokens[#tokens + 1] = other end
end
if #tokens >= MAX_MIRROR_TOKENS then table.remove(tokens, 2) end
if new_token ~= saved then tokens[#tokens + 1] = new_token end
redis.call("HSET", meta, field, table.concat(tokens, " "), "mirrored", "1")
redis.call("UNLINK", shard.prefix .. ":restored:" .. database)
return { "ok" }
