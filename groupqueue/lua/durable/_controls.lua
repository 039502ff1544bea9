-- Restore the stops, pauses and rate limits that a durable queue mirrors in its database.
-- Whenever the relay copies these "controls", it stores a new mirror token both on the shard and in the database. A
-- shard that lacks the database's token has lost data. outbox/durable/controls.py has the details.
--
-- A control's name is "S" (the stop), "N" (all paused topics), "P<group>" (a pause) or "R<group>" (a rate limit,
-- which is the queue's if the group is empty).
-- A mirror token is "<time: 12 hex digits><random digits><suffix>"; see get_mirror_token_suffix.

--@define has_controls
-- Return whether the shard has all controls that were mirrored with `mirror_token`. The `meta` field
-- `controls <database>` lists the token that was last known to be saved, or zeros if none was, and then any later
-- tokens. The result is true for "", which means that the shard has never been mirrored.
local function has_controls(shard, database, mirror_token)
  local TIME_DIGITS = 12
  local tokens = redis.call("HGET", shard.prefix .. ":meta", "controls " .. database) or ""
  if string.find(tokens, mirror_token, 1, true) then return true end
  -- If even the shard's oldest token is newer, the database has gone back in time, and the shard has lost nothing.
  return string.sub(tokens, 1, TIME_DIGITS) > string.sub(mirror_token, 1, TIME_DIGITS)
end

--@define get_mirror_token_suffix
-- Return "-<version of the shard layout>", or "" during resharding. A group's control can be lost on its way between
-- two shards that both keep their tokens, so a token only covers groups' controls if it has the current suffix.
--@include try_read
local function get_mirror_token_suffix(shard)
  local layout = try_read("GET", shard.prefix .. ":layout") or "0"
  local is_resharding = string.find(layout, "ing$") -- The layout ends with its phase, such as "listing" or "moving".
  if is_resharding then return "" end
  return "-" .. string.match(layout, "^%d*")
end

--@define record_control
-- Record that an operator has set or removed the control `name`, such as "P<group>", so that a removed control isn't
-- restored after resharding or a loss. The record is the time of the removal.
--@include format_int
--@include try_read
--@lazy mark_for_migration
local function record_control(shard, name, is_removed)
  local WEEK_SECONDS = "604800"
  local key = "removed:" .. name
  if not is_removed then return redis.call("DEL", shard.prefix .. ":" .. key) end
  -- Only a queue with a mirror needs the record. A new shard can't know whether there is one, so a sharded queue
  -- always gets the record.
  local is_sharded = redis.call("EXISTS", shard.prefix .. ":layout") == 1
  if not is_sharded then
    local fields = try_read("HMGET", shard.prefix .. ":meta", "mirrored")
    local is_mirrored = fields and fields[1]
    if not is_mirrored then return end
  end
  redis.call("SET", shard.prefix .. ":" .. key, format_int(shard.now_ms), "EX", WEEK_SECONDS)
  local group = string.sub(name, 2)
  local names_topic = string.sub(name, 1, 1) == CONTROL_TOPIC_PAUSE and group ~= "" -- Each shard has its own record.
  if shard.move and not names_topic then mark_for_migration(shard, group, "key " .. key) end
end

--@define delete_pause
-- Delete a group's entry in `paused`, which is a pause, a halt or both, and return it.
--@include record_control
--@include record_resume
local function delete_pause(shard, group)
  local record = redis.call("HGET", shard.prefix .. ":paused", group)
  if not record then return end
  redis.call("HDEL", shard.prefix .. ":paused", group)
  -- The record has a line for the halt and a line for the pause. Only the pause is a control.
  local has_pause = string.find("\n" .. record, "\npaused")
  if has_pause then
    local is_removed = true
    record_control(shard, CONTROL_PAUSE .. group, is_removed)
    record_resume(shard, CONTROL_PAUSE .. group)
  end
  return record
end

--@define apply_controls
-- Restore controls unless the shard has them. `text` is "<database> <mirror token> <ms when mirrored> ", followed
-- by "<length> <name><length> <value>" for each. The caller must first type-check `prio`, `paused`, `rates`, `meta`
-- and the ready sets.
-- Invariants: a control that an operator has set since the loss isn't replaced, and one that was removed after it
-- was mirrored isn't restored. Each control is restored once per loss and mirror token, so an operator can remove it
-- afterwards, even while others are still missing.
--@include has_controls
--@include get_mirror_token_suffix
--@include read
--@include try_read
--@include get_tier
--@include has_flag
--@include set_flag
--@lazy mark_for_migration
--@lazy add_topic_pauses
--@lazy parse_pause_record

-- Pause a group, unless it is already paused. A halted group's pause goes on the second line of its record.
local function restore_pause(shard, group, pause)
  local paused = shard.prefix .. ":paused"
  local current = redis.call("HGET", paused, group)
  local record = pause
  if current then
    if parse_pause_record(current).pause then return end
    record = current .. "\n" .. pause
  end
  redis.call("HSET", paused, group, record)
  -- A paused group is never due. XX keeps an empty group out of the ready set.
  redis.call("ZADD", shard.prefix .. ":ready:" .. get_tier(shard, group), "XX", "+inf", group)
  shard.size.paused = 1 -- The rest of the script would skip the hash if it seemed empty.
end

-- Set one control. An existing rate limit is replaced unless `keeps_current_rates` is true.
local function restore_control(shard, control, keeps_current_rates)
  if control.kind == CONTROL_PAUSE then
    restore_pause(shard, control.group, control.value)
  elseif control.kind == CONTROL_RATE then
    local command = keeps_current_rates and "HSETNX" or "HSET"
    redis.call(command, shard.prefix .. ":rates", control.group, control.value)
    set_flag(shard, "rates", true)
  elseif control.kind == CONTROL_TOPIC_PAUSE then
    add_topic_pauses(shard, control.value)
  elseif not has_flag(shard, "stopped") then -- The kind is "S".
    redis.call("HSET", shard.prefix .. ":meta", "stopped", control.value)
    set_flag(shard, "stopped", true)
  end
  if shard.move and control.group ~= "" then mark_for_migration(shard, control.group) end
end

-- Return the controls that start at `offset`, as {{name, kind, group, value}, …}.
-- For example, "6 Palice12 paused 1 why" has the name "Palice" and the value "paused 1 why".
local function parse_controls(text, offset)
  local function next_string()
    local length, start = string.match(text, "^(%d+) ()", offset)
    offset = start + tonumber(length)
    return string.sub(text, start, offset - 1)
  end
  local parsed = {}
  while offset <= #text do
    local name = next_string()
    local value = next_string()
    parsed[#parsed + 1] = { name = name, kind = string.sub(name, 1, 1), group = string.sub(name, 2), value = value }
  end
  return parsed
end

local function is_removed_since(shard, name, since_ms)
  -- Older releases store an empty string instead of a time.
  local removed_ms = tonumber(try_read("GET", shard.prefix .. ":removed:" .. name) or "") or 0
  return removed_ms > since_ms
end

-- Return the lines of the paused topics that haven't been resumed since; see read_topic_pauses.
local function omit_resumed_topics(shard, lines, since_ms)
  local remaining = {}
  for line, topic in string.gmatch(lines, "(\n([^\t]*)[^\n]*)") do
    if not is_removed_since(shard, CONTROL_TOPIC_PAUSE .. topic, since_ms) then remaining[#remaining + 1] = line end
  end
  return table.concat(remaining)
end

-- Add a control to the hash `restored`, and return whether it has yet to be restored under this token. A second loss
-- can bring back the hash of an earlier one, which says nothing about what has been mirrored since.
local function add_restored(restored, name, mirror_token)
  local restored_token = redis.call("HGET", restored, name)
  local is_from_older_release = restored_token == "" -- Those store no token.
  if restored_token and (is_from_older_release or restored_token >= mirror_token) then return false end
  redis.call("HSET", restored, name, mirror_token)
  return true
end

-- The shard has lost data, so any control may be missing. The hash `restored` has those that are already back.
local function restore_after_loss(shard, mirrored, mirror_token, mirrored_ms, restored)
  -- A snapshot may have brought back an outdated rate limit. Replace it, unless an operator has changed the shard's
  -- rate limits since they were mirrored.
  local rates_changed_ms = tonumber(redis.call("HGET", shard.prefix .. ":meta", "rated") or "") or 0
  local keeps_current_rates = rates_changed_ms > mirrored_ms
  -- Make record_control remember removals from now on, or a newer token would restore a removed control again.
  redis.call("HSET", shard.prefix .. ":meta", "mirrored", "1")
  for _, control in ipairs(mirrored) do
    local is_first_restore = add_restored(restored, control.name, mirror_token)
    local is_removed = false
    if control.kind == CONTROL_TOPIC_PAUSE then
      control.value = omit_resumed_topics(shard, control.value, mirrored_ms)
    else
      is_removed = is_removed_since(shard, control.name, mirrored_ms)
    end
    if is_first_restore and not is_removed then restore_control(shard, control, keeps_current_rates) end
  end
end

-- The shard isn't known to have lost data, but a group's control may have been lost on its way from another shard.
-- A shard that has never been mirrored may lack the queue-wide controls too.
local function restore_after_resharding(shard, mirrored, is_new_shard)
  local keeps_current_rates = true
  for _, control in ipairs(mirrored) do
    if control.group ~= "" or is_new_shard then
      local is_removed_by_operator = redis.call("EXISTS", shard.prefix .. ":removed:" .. control.name) == 1
      if not is_removed_by_operator then restore_control(shard, control, keeps_current_rates) end
    end
  end
end

local function apply_controls(shard, text)
  local database, mirror_token, mirrored_ms, offset = string.match(text, "^(%S+) (%S*) (%d+) ()")
  if not database then return end -- The caller has sent no controls.
  local has_mirror_token = has_controls(shard, database, mirror_token)
  local token_suffix = string.match(mirror_token, "%-.*")
  local is_token_of_this_layout = token_suffix == get_mirror_token_suffix(shard)
  if has_mirror_token and is_token_of_this_layout then return end

  local restored = shard.prefix .. ":restored:" .. database
  read("HLEN", restored) -- Check the key's type.
  local mirrored = parse_controls(text, offset)
  if has_mirror_token then
    local is_new_shard = mirror_token == ""
    restore_after_resharding(shard, mirrored, is_new_shard)
  else
    restore_after_loss(shard, mirrored, mirror_token, tonumber(mirrored_ms), restored)
  end
end
