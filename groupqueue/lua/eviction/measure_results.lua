-- measure_results: estimate the memory that task results, progress and links use.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] names   string  space-separated names of keys: "result:<id>" or "task:<id>"
-- Reply {keys measured, bytes}
-- Invariants: read-only. A call stops after about 4 MB. MEMORY USAGE would need another ACL permission.
--@include try_read
local MAX_READ_BYTES = 4194304
local KEY_OVERHEAD_BYTES = 70 -- The entries in the tables of keys and expiry times, and the value's headers.
local QUICKLIST_BYTES = 130 -- Only Redis 7.0 stores short lists in this structure.
local ITEM_OVERHEAD_BYTES = 5
local MAX_NODE_BYTES = 8192 -- The default list-max-listpack-size.

local names = ARGV[1]

local info = redis.pcall("INFO", "server", "memory")
if type(info) ~= "string" then info = "" end
local list_overhead_bytes = string.find(info, "redis_version:7.0.", 1, true) and QUICKLIST_BYTES or 0
local is_libc = string.find(info, "mem_allocator:libc", 1, true)

-- Round a size up to what the allocator reserves. jemalloc, the usual allocator, has four size classes for each power
-- of two: …, 128, 160, 192, 224, 256, 320, …
local function round_allocation(bytes)
  if is_libc then return bytes end
  local step = 16
  while step * 8 < bytes do step = step * 2 end
  return math.ceil(bytes / step) * step
end

-- Estimate the size of a list or small hash. Redis packs its items into nodes, and allocates each node separately.
local function measure(key, items)
  if not items or #items == 0 then return 0 end
  local total = KEY_OVERHEAD_BYTES + #key
  local node_bytes = 0
  for _, item in ipairs(items) do
    if node_bytes + #item > MAX_NODE_BYTES then
      total = total + round_allocation(node_bytes)
      node_bytes = 0
    end
    node_bytes = node_bytes + #item + ITEM_OVERHEAD_BYTES
  end
  return total + round_allocation(node_bytes)
end

local count = 0
local bytes = 0
for name in string.gmatch(names, "%S+") do
  local key = KEYS[1] .. ":" .. name
  if string.find(name, "^result:") then
    local record = try_read("LRANGE", key, "0", "101") -- The whole record; see read_task_record.
    bytes = bytes + list_overhead_bytes + measure(key, record)
  else
    bytes = bytes + measure(key, try_read("HGETALL", key))
  end
  count = count + 1
  if bytes > MAX_READ_BYTES then break end
end
return { count, bytes }
