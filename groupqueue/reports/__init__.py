"""What the admin, the commands and the monitoring views read about a queue.

A report combines `Queue`'s replies with the outbox and the project's declarations. It never changes
anything; that is the job of `actions`.
"""
