-- Return the keys of a shard that hold messages, or say which messages it has.
-- ARGV[1] prefix  string  the shard's prefix, with the final colon
-- Reply {{name without the prefix, contents}, …}
local NAMES = {
  q = true, scheduled = true, dead = true, prio = true, wide = true, dedup = true, redriven = true,
  kept = true, restoring = true, changes = true, meta = true, layout = true, doomed = true,
}
local READERS = {
  string = function(key) return redis.call("GET", key) end,
  list = function(key) return redis.call("LRANGE", key, 0, -1) end,
  hash = function(key) return redis.call("HGETALL", key) end,
  zset = function(key) return redis.call("ZRANGE", key, 0, -1, "WITHSCORES") end,
  stream = function(key) return redis.call("XRANGE", key, "-", "+") end,
}

local prefix = ARGV[1]
local found = {}
for _, key in ipairs(redis.call("KEYS", prefix .. "*")) do
  local name = string.sub(key, #prefix + 1)
  if NAMES[string.match(name, "^%a*")] then
    local read = READERS[redis.call("TYPE", key).ok]
    found[#found + 1] = { name, read(key) }
  end
end
return found
