"""Print the fields of every signal and log record as JSON lines.

Written for an earlier release: keep the API names that it uses.
"""

from __future__ import annotations

import functools
import json
import logging
import os
from typing import Any

from django.dispatch import Signal

from groupqueue import Delivery, Reject, get_queue, handler, signals


@handler("program.eventful", on_error={KeyError: "dead_letter"})
def handle(delivery: Delivery) -> None:
    """Trigger the outcome named in the payload."""
    match delivery.payload:
        case "publish":
            handle.publish("succeed", group=delivery.group)
        case "halt":
            raise Reject("requested")
        case "die":
            raise KeyError("requested")
        case "lose the lease":
            get_queue().purge(delivery.group)


def print_event(kind: str, name: str, fields: list[str]) -> None:
    """Print an event with a single write, so that output from threads doesn't interleave."""
    os.write(1, f"{json.dumps([kind, name, fields])}\n".encode())


def receive(name: str, sender: object, signal: Signal, **arguments: Any) -> None:
    print_event("signal", name, sorted(arguments))


class PrintingHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print_event("record", record.getMessage(), sorted(vars(record)))


for name, signal in vars(signals).items():
    if isinstance(signal, Signal):
        signal.connect(functools.partial(receive, name), weak=False)
logging.getLogger("groupqueue").addHandler(PrintingHandler())
