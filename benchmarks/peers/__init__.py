"""Compare groupqueue's throughput with that of other queues."""
