-- check_kept: find the kept rows that a shard lacks, and store a checkpoint token that proves it has the others.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name
-- ARGV[2] required  string  a checkpoint token that the shard must have, or ""
-- ARGV[3] new_token string  the checkpoint token to store, or ""
-- ARGV[4] rows      string  up to 500 space-separated ids, each optionally followed by ":<position>"
-- Reply {"ok", {missing id, …}} | {"lost"}
-- Invariants: a change of the shard layout invalidates all tokens. Recent tokens stay valid, because the caller may
-- fail to save the new one.
-- A kept row is the database's copy of an unfinished message. `kept:<database>` has the ids that the shard accepted.
-- A loss returns a shard to an earlier state, so a shard that still has a token has the rows that were found with it.
--@include open_shard
--@include read
--@include is_intact
local MAX_CHECKPOINT_TOKENS = 16

local database = ARGV[1]
local required = ARGV[2]
local new_token = ARGV[3]
local rows = ARGV[4]
local shard = open_shard(KEYS[1], { "meta" })
local meta = shard.prefix .. ":meta"

-- The field is "<tokens> <layout when they were stored>". The tokens have equal lengths and no separator.
local field = "tokens " .. database
local layout = read("GET", shard.prefix .. ":layout") or ""
local tokens, stored_layout = string.match(redis.call("HGET", meta, field) or "", "^(%x*) (.*)$")
if stored_layout ~= layout then tokens = "" end
local has_required = string.find(tokens, required, 1, true) -- "" always matches.
if not has_required then return { "lost" } end

local missing = {}
for id, position in string.gmatch(rows, "(%x+):?(%d*)") do
  -- A row also counts as missing if its stored position differs, or if its group is only partly restored.
  if not is_intact(shard, database, id, tonumber(position)) then missing[#missing + 1] = id end
end
if new_token ~= "" then
  local recent_tokens = string.sub(tokens .. new_token, -MAX_CHECKPOINT_TOKENS * #new_token)
  redis.call("HSET", meta, field, recent_tokens .. " " .. layout)
end
return { "ok", missing }
