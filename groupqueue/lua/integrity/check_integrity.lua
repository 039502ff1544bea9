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
--@include has_valid_header
--@include is_dead_letter
--@include read_dead_letters
--@include get_subgroup_name
--@include format_int
--@include new_fault
--@include find_in_window
local DAY_MS = 86400000 -- Tolerance for a server clock that has moved backwards.

local kind = ARGV[1]
local count = tonumber(ARGV[2])
local names = { unpack(ARGV, 3, count + 2) }
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "doomed", "wide",
  "rates", "backlog", "stats", "meta", "fence", "dead", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup", "workers", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
reset_read_budget(shard)

-- Check a group's first messages. Report each duplicate, but only the first malformed message.
local function check_list(group)
  local faults = {}
  local is_seen = {}
  local has_malformed = false
  local headers = read_window(shard, group)
  for position, header in ipairs(headers) do
    local id = string.sub(header, 1, ID_LENGTH)
    if not has_valid_header(header) then
      if not has_malformed then table.insert(faults, new_fault("bad-message", format_int(position - 1))) end
      has_malformed = true
    elseif is_seen[id] then
      table.insert(faults, new_fault("twice-in-group", id))
    end
    is_seen[id] = true
  end
  return faults
end

-- Check that a dead letter isn't dated in the future, is well-formed, and isn't also still in its group.
local function check_dead_letter(entry_id)
  local entry = read_dead_letters(shard, entry_id, entry_id, 1)[1]
  if not entry then return {} end -- Redriven or deleted since the scan.
  local faults = {}
  local added_ms = tonumber(string.match(entry_id, "^%d+"))
  if added_ms > shard.now_ms + DAY_MS then table.insert(faults, new_fault("late-letter")) end
  if not is_dead_letter(entry.fields) then
    table.insert(faults, new_fault("bad-letter"))
    return faults
  end
  local group = entry.fields.group
  local id = string.sub(entry.fields.element, 1, ID_LENGTH)
  local is_in_subgroup = redis.call("EXISTS", shard.prefix .. ":q:" .. get_subgroup_name(group, id)) == 1
  if is_in_subgroup or find_in_window(shard, group, id) == "present" then
    table.insert(faults, new_fault("dead-and-alive", id .. " " .. group))
  end
  return faults
end

local checked = 0
local rows = {}
for _, name in ipairs(names) do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  local faults
  if kind == "list" then
    faults = check_list(name)
  elseif kind == "letter" then
    faults = check_dead_letter(name)
  else
    faults = find_faults(shard, kind, name)
  end
  for _, fault in ipairs(faults) do table.insert(rows, { fault.subject or name, fault.code, fault.detail }) end
  checked = checked + 1
end
return { checked, rows }
