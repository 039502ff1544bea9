-- probe_memory: fail if the server has reached maxmemory.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- Reply {"ok"}
-- Invariants: changes nothing. A full server rejects any script without flags.
return { "ok" }
