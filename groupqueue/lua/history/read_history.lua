-- read_history: read pages of the history, newest first; see core/inspection/history_scan.py.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] start      integer  score of the first page to read
-- ARGV[2] until_us   integer  omit pages whose entries all finished at or after this time
-- ARGV[3] text       string   omit pages that don't contain this lowercase text; "" for none
-- ARGV[4] max_bytes  integer  approximate size of the pages to return
-- Reply {now_ms, time of the oldest entry in µs or 0, score of the next page or 0, {{score, page}, …}}
-- Invariants: read-only. A call reads about 400 kB at most. If no page has the score `start`, reading begins with the
-- next newer page, because append_history may have merged the missing page into it.
--@include init_shard
--@include read
local MAX_READ_BYTES = 393216
local CHUNK_SIZE = 8

local start = ARGV[1]
local until_us = tonumber(ARGV[2])
local text = ARGV[3]
local max_bytes = tonumber(ARGV[4])
local shard = init_shard(KEYS[1])
local key = shard.prefix .. ":history"

-- Return the time of a page's oldest entry. A page consists of runs of entries, oldest first. Each run is followed by
-- HISTORY_RUN_END and its time in µs; see _history.lua.
local function get_oldest_us(page)
  return tonumber(string.match(page, HISTORY_RUN_END .. "(%d+)") or "0")
end

local function may_match(page)
  if get_oldest_us(page) >= until_us then return false end
  return text == "" or string.find(string.lower(page), text, 1, true)
end

if read("ZCARD", key) == 0 then return { shard.now_ms, 0, 0, {} } end
local oldest_us = get_oldest_us(redis.call("ZRANGE", key, "0", "0")[1])
local _, first_score = unpack(redis.call("ZRANGE", key, start, "+inf", "BYSCORE", "LIMIT", "0", "1", "WITHSCORES"))
local cursor = first_score or start
local rows = {}
local read_bytes = 0
local returned_bytes = 0
repeat
  local chunk = redis.call("ZRANGE", key, cursor, "-inf", "BYSCORE", "REV", "LIMIT", "0", CHUNK_SIZE, "WITHSCORES")
  for index = 1, #chunk, 2 do
    local page = chunk[index]
    local score = chunk[index + 1]
    if read_bytes >= MAX_READ_BYTES or returned_bytes >= max_bytes then
      return { shard.now_ms, oldest_us, tonumber(score), rows }
    end
    read_bytes = read_bytes + #page
    if may_match(page) then
      rows[#rows + 1] = { tonumber(score), page }
      returned_bytes = returned_bytes + #page
    end
    cursor = "(" .. score -- "(" excludes this page from the next chunk.
  end
  local pages_in_chunk = #chunk / 2
until pages_in_chunk < CHUNK_SIZE
return { shard.now_ms, oldest_us, 0, rows }
