"""Queue operations described as data, with no dependency on I/O, the clock or Django."""
