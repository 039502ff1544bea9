"""Import the modules that require the outbox app, which other code only imports on first use."""

# ruff: noqa: F401

from groupqueue.outbox import relay, waiting_rows
from groupqueue.outbox.durable import status
from groupqueue.outbox.senders import background, on_demand
from groupqueue.queues import durable_actions
from groupqueue.worker.execution import inbox
