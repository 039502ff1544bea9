-- Decode a group's record in the `paused` hash. It has one of three forms:
--   "paused <ms> <reason>"
--   "halted <ms> <reason>"
--   a halt, a newline and a pause, if the group is both halted and paused
-- Scripts that scan the whole hash test the text themselves, to save a function call for each group.

--@define is_halt_record
local function is_halt_record(record)
  return string.sub(record, 1, 6) == "halted"
end

--@define is_halted_by_later_message
-- Return whether a record is that of a halt whose message is no longer the head, because of a redrive. The group's error
-- is then that message's too.
local function is_halted_by_later_message(record)
  return string.match(record or "", "^halted %d+ ([^\n]*)") == HALT_REDRIVEN
end

--@define parse_pause_record
-- Return a table with these fields:
--   is_halted  whether the group is halted
--   halted_ms  the time of the halt as a string, or nil
--   pause      the record without its halt, or nil if the group is only halted
--@include is_halt_record
local function parse_pause_record(record)
  if not is_halt_record(record) then return { is_halted = false, pause = record } end
  return {
    is_halted = true,
    halted_ms = string.match(record, "^halted (%d+)"),
    pause = string.match(record, "\n(.*)"),
  }
end
