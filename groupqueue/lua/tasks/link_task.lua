-- link_task: make a task that the inbox has recorded as superseded report its survivor's result.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] id           string  the task's message id
-- ARGV[2] group        string
-- ARGV[3] survivor_id  string
-- Reply {1}
-- Invariants: needs no lease, because the inbox's decision is final. Retries are idempotent.
-- `supersede` normally writes the link. It hasn't if the survivor was removed just before it ran, or after a loss.
--@include open_shard
--@include link_tasks
local link = { id = ARGV[1], group = ARGV[2], target = ARGV[3], kind = "superseded" }
link_tasks(open_shard(KEYS[1], {}), { link })
return { 1 }
