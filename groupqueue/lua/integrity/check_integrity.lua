-- check_integrity: check groups, messages and the queue for inconsistencies.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] kind    string   group | list (a group's messages) | message (scheduled) | letter (dead letters) |
--                          worker | queue | places:<group> (its subgroups)
-- ARGV[2] count   integer  number of names, 1..100
-- then per name: name
-- Reply {names checked, {{name, fault code, detail}, …}}; the caller resends any unchecked names
-- Invariants: read-only. Each name is checked atomically, so concurrent changes cause no false positives. A
-- call reads up to 1,000 messages per group and stops after 2,000 messages or 4 MB.
--@include open_shard
--@include find_faults
--@include reset_read_budget
--@include read_window
--@include is_in_window
--@include has_valid_header
--@include is_dead_letter
--@include read_dead_letters
--@include get_subgroup_name
--@include format_int
local kind, count = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "doomed", "wide",
  "rates", "backlog", "stats", "meta", "fence", "dead", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup", "workers", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
reset_read_budget(shard)

local function check_list(group)
  local faults, is_seen, invalid_count = {}, {}, 0
  for position, header in ipairs((read_window(shard, group))) do
    local id = string.sub(header, 1, ID_LENGTH)
    if not has_valid_header(header) then
      if invalid_count == 0 then table.insert(faults, { "bad-message", format_int(position - 1) }) end
      invalid_count = invalid_count + 1
    elseif is_seen[id] then
      table.insert(faults, { "twice-in-group", id })
    end
    is_seen[id] = true
  end
  return faults
end

local DAY_MS = 86400000 -- Tolerance for a server clock that has moved backwards.

local function check_dead_letter(entry)
  local record = read_dead_letters(shard, entry, entry, 1)[1]
  if not record then return {} end -- Redriven or deleted since the scan.
  local dead_letter, faults = record.fields, {}
  if tonumber(string.match(entry, "^%d+")) > shard.now_ms + DAY_MS then
    table.insert(faults, { "late-letter", "" })
  end
  if not is_dead_letter(dead_letter) then
    table.insert(faults, { "bad-letter", "" })
    return faults
  end
  local id = string.sub(dead_letter.element, 1, ID_LENGTH)
  local is_started = redis.call("EXISTS", shard.prefix .. ":q:" .. get_subgroup_name(dead_letter.group, id)) == 1
  if is_started or is_in_window(shard, dead_letter.group, id) then
    table.insert(faults, { "dead-and-alive", id .. " " .. dead_letter.group })
  end
  return faults
end

local checked, rows = 0, {}
for number = 1, count do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  local name, faults = ARGV[number + 2], nil
  if kind == "list" then
    faults = check_list(name)
  elseif kind == "letter" then
    faults = check_dead_letter(name)
  else
    faults = find_faults(shard, kind, name)
  end
  for _, fault in ipairs(faults) do table.insert(rows, { fault[3] or name, fault[1], fault[2] }) end
  checked = checked + 1
end
return { checked, rows }
