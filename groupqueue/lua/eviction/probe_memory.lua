-- probe_memory: fail if the server has reached maxmemory.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- Reply {"ok"}
-- Invariants: changes nothing. A full server rejects any script without flags.
-- A provider with a limit of its own may only reject writes, so attempt one. The key never exists.
redis.call("SET", KEYS[1] .. ":marker:probe", "", "PX", "1", "XX")
return { "ok" }
