-- audit: find faults in groups, messages and the queue itself: what differs from how the scripts keep it.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] kind    group | list (a group's messages) | message (scheduled ones) |
--                 letter (dead letters) | worker | queue | places:<wide group> (its members)
-- ARGV[2] count   integer  names, 1..100
-- then per name: name
-- Reply {names judged, {{name, word, detail}, …}}; the caller asks again for the other names
-- Invariants: nothing is written. All records of a name are read at one moment, so that changes under way are
-- no faults. A thousand messages are read per group; after 2,000 messages or 4 MB the call ends.
--@include open_shard
--@include find_faults
--@include reset_read_budget
--@include read_window
--@include is_in_window
--@include has_valid_header
--@include is_dead_letter
--@include get_subgroup_name
--@include format_int
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "doomed", "wide",
  "rates", "backlog", "stats", "meta", "fence", "dead", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup", "workers", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
reset_read_budget(shard)

local function list_faults(group)
  local faults, is_seen, bad = {}, {}, 0
  for position, head in ipairs((read_window(shard, group))) do
    local id = string.sub(head, 1, 32)
    if not has_valid_header(head) then
      if bad == 0 then table.insert(faults, { "bad-message", format_int(position - 1) }) end
      bad = bad + 1
    elseif is_seen[id] then
      table.insert(faults, { "twice-in-group", id })
    end
    is_seen[id] = true
  end
  return faults
end

local DAY_MS = 86400000 -- the server's clock may have been set back

local function dead_letter_faults(entry)
  local found, dead_letter = redis.call("XRANGE", shard.prefix .. ":dead", entry, entry)[1], {}
  if not found then return {} end -- redriven or dropped by now
  for index = 1, #found[2], 2 do dead_letter[found[2][index]] = found[2][index + 1] end
  local faults = {}
  if tonumber(string.match(entry, "^%d+")) > shard.now_ms + DAY_MS then table.insert(faults, { "late-letter", "" }) end
  if not is_dead_letter(dead_letter) then
    table.insert(faults, { "bad-letter", "" })
    return faults
  end
  local id = string.sub(dead_letter.element, 1, 32)
  local is_started = redis.call("EXISTS", shard.prefix .. ":q:" .. get_subgroup_name(dead_letter.group, id)) == 1
  if is_started or is_in_window(shard, dead_letter.group, id) then
    table.insert(faults, { "dead-and-alive", id .. " " .. dead_letter.group })
  end
  return faults
end

local kind, judged, found = ARGV[1], 0, {}
for number = 1, tonumber(ARGV[2]) do
  if shard.may_read <= 0 or shard.may_read_bytes <= 0 then break end
  local name, faults = ARGV[number + 2], nil
  if kind == "list" then
    faults = list_faults(name)
  elseif kind == "letter" then
    faults = dead_letter_faults(name)
  else
    faults = find_faults(shard, kind, name)
  end
  for _, fault in ipairs(faults) do table.insert(found, { fault[3] or name, fault[1], fault[2] }) end
  judged = judged + 1
end
return { judged, found }
