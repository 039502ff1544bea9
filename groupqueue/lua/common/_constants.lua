-- Constants that several scripts share. The loader substitutes their values, so they cost nothing at run time.

-- The layout of an element, in 1-based byte positions: <id><publish time><expiry time><body>. It is mirrored in
-- core/messages.py, and cannot change while stored messages or older workers use it.
--@const ID_LENGTH 32
--@const PUBLISHED_START 33
--@const PUBLISHED_END 45
--@const EXPIRES_START 46
--@const HEADER_LENGTH 58
--@const BODY_START 59
--@const TIMESTAMP_LENGTH 13
--@const TIMESTAMP_FORMAT "%013d"
--@const NO_EXPIRY "0000000000000"
-- The expiry time of a task that was cancelled while it was leased.
--@const CANCELLED_EXPIRY "0000000000002"

-- A worker counts as alive for three heartbeat intervals.
--@const HEARTBEAT_TIMEOUT_MS 15000

-- Scores are in milliseconds, so this is the smallest step between two due times.
--@const ONE_MICROSECOND 0.001
-- Takes the place of a waiting time if no group or message has a due time.
--@const WAIT_INDEFINITELY -1

-- Kinds of change that a durable queue journals; see append_changes.
--@const CHANGE_FINISHED "F"
--@const CHANGE_DEAD "D"
--@const CHANGE_RESCHEDULED "S"
--@const CHANGE_EDITED "E"
--@const CHANGE_REDRIVEN_TO_FRONT "R"
--@const CHANGE_REDRIVEN_TO_TAIL "T"
--@const CHANGE_ORDERED "O"

-- The reason of a halt whose message is no longer the head, because a dead letter was redriven ahead of it.
--@const HALT_REDRIVEN "redriven"

-- The first letter of a control's name; see record_control and record_resume. A group or a topic may follow it.
--@const CONTROL_STOP "S"
--@const CONTROL_PAUSE "P"
--@const CONTROL_TOPIC_PAUSE "N"
--@const CONTROL_RATE "R"
