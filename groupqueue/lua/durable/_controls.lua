-- Restore the stops, pauses and rate limits that a durable queue mirrors in its database.
-- docs/internals/durability.md has the protocol.

--@define has_controls
-- Return whether the shard has all controls that were mirrored with `mirror_token`. The `meta` field
-- `controls <database>` lists the token that was last known to be saved, and the later ones. If even the first is
-- later than `mirror_token`, it is the database that has gone back in time.
local function has_controls(shard, database, mirror_token)
  local tokens = redis.call("HGET", shard.prefix .. ":meta", "controls " .. database) or ""
  return string.find(tokens, mirror_token, 1, true) ~= nil
    or string.sub(tokens, 1, 12) > string.sub(mirror_token, 1, 12)
end

--@define get_mirror_token_suffix
-- Return the end of the mirror tokens that are valid for groups' controls, or "" during resharding. A control that
-- is lost between two shards leaves both tokens intact, so a token only covers the groups of its own layout.
--@include try_read
local function get_mirror_token_suffix(shard)
  local layout = try_read("GET", shard.prefix .. ":layout") or "0"
  return string.find(layout, "ing$") and "" or "-" .. string.match(layout, "^%d*")
end

--@define record_control
-- Record that an operator has set or removed the control `name`, such as "P<group>", so that a removal isn't taken for
-- a loss after resharding. A new shard has no token yet, so every queue with a layout has these records.
--@include try_read
--@lazy mark_for_migration
local function record_control(shard, name, is_removed)
  local key = "removed:" .. name
  if not is_removed then return redis.call("DEL", shard.prefix .. ":" .. key) end
  if redis.call("EXISTS", shard.prefix .. ":layout") == 1
    or (try_read("HMGET", shard.prefix .. ":meta", "mirrored") or {})[1] then
    redis.call("SET", shard.prefix .. ":" .. key, "", "EX", "604800")
    if shard.move then mark_for_migration(shard, string.sub(name, 2), "key " .. key) end
  end
end

--@define delete_pause
-- Delete a group's entry in `paused`, which is a pause, a halt or both, and return it.
--@include record_control
--@include record_resume
local function delete_pause(shard, group)
  local record = redis.call("HGET", shard.prefix .. ":paused", group)
  if not record then return end
  redis.call("HDEL", shard.prefix .. ":paused", group)
  if string.find("\n" .. record, "\npaused") then
    record_control(shard, "P" .. group, true)
    record_resume(shard, "P" .. group)
  end
  return record
end

--@define apply_controls
-- Restore controls unless the shard has them. `text` is "<database> <mirror token> <ms when mirrored> ", followed
-- by "<length> <name><length> <value>" for each. The caller must first type-check `prio`, `paused`, `rates`, `meta`
-- and the ready sets.
-- Invariants: a control that an operator has set since the loss isn't replaced. Each control is restored once per
-- loss, so an operator can remove it afterwards, even while others are still missing.
--@include has_controls
--@include get_mirror_token_suffix
--@include read
--@include get_tier
--@include has_flag
--@include set_flag
--@lazy mark_for_migration
--@lazy add_topic_pauses
local function restore_pause(shard, group, record)
  local paused = shard.prefix .. ":paused"
  local current = redis.call("HGET", paused, group)
  if current and (string.sub(current, 1, 6) ~= "halted" or string.find(current, "\n")) then return end
  redis.call("HSET", paused, group, current and current .. "\n" .. record or record)
  redis.call("ZADD", shard.prefix .. ":ready:" .. get_tier(shard, group), "XX", "+inf", group)
  shard.size.paused = 1
end

local function apply_controls(shard, text)
  local database, mirror_token, mirrored_ms, offset = string.match(text, "^(%S+) (%S*) (%d+) ()")
  if not database then return end
  local has_mirror_token, suffix = has_controls(shard, database, mirror_token), get_mirror_token_suffix(shard)
  if has_mirror_token and suffix ~= "" and string.match(mirror_token, "%-.*") == suffix then return end
  local prefix, restored = shard.prefix, shard.prefix .. ":restored:" .. database
  read("HLEN", restored)
  -- A snapshot may hold an outdated rate limit.
  local is_rate_newer = has_mirror_token
    or (tonumber(redis.call("HGET", prefix .. ":meta", "rated") or "") or 0) > tonumber(mirrored_ms)
  local function is_lost(name)
    if not has_mirror_token then return redis.call("HSETNX", restored, name, "") == 1 end
    return (#name > 1 or mirror_token == "") and redis.call("EXISTS", prefix .. ":removed:" .. name) == 0
  end
  local function next_string()
    local length, start = string.match(text, "^(%d+) ()", offset)
    offset = start + tonumber(length)
    return string.sub(text, start, offset - 1)
  end
  while offset <= #text do
    local name, value = next_string(), next_string()
    local kind, group = string.sub(name, 1, 1), string.sub(name, 2)
    if is_lost(name) then
      if kind == "P" then
        restore_pause(shard, group, value)
      elseif kind == "R" then
        redis.call(is_rate_newer and "HSETNX" or "HSET", prefix .. ":rates", group, value)
        set_flag(shard, "rates", true)
      elseif kind == "N" then
        add_topic_pauses(shard, value)
      elseif not has_flag(shard, "stopped") then
        redis.call("HSET", prefix .. ":meta", "stopped", value)
        set_flag(shard, "stopped", true)
      end
      if shard.move and group ~= "" then mark_for_migration(shard, group) end
    end
  end
end
