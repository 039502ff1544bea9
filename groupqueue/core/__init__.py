"""Queue operations described as data, with no dependency on I/O, the clock or Django.

The modules `actions`, `audits`, `halts`, `jobs`, `snapshot` and `views` contain no code. They keep
the import paths of earlier releases working.
"""
