"""Compare queues using a handler that reads and writes a PostgreSQL row."""
