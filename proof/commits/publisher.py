"""Entry point of a publisher process: `python -m proof.commits.publisher NAME`."""

from __future__ import annotations

import sys
import threading

import django
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import request_started
from django.db.backends.signals import connection_created

from proof.commits.state import record, record_crash, seeded_random
from proof.soak.config import StopSignal

WEB_PUBLISHER = "publisher-0"
"""This publisher sends in the background. The other one sends inline, to the same groups."""


def _record_sender_thread(**_: object) -> None:
    if threading.current_thread().name == "groupqueue-sender":
        record("publishers.background")


if __name__ == "__main__":
    stop_signal = StopSignal()
    django.setup()
    from proof.commits.workload import Publisher

    if sys.argv[1] == WEB_PUBLISHER:
        connection_created.connect(_record_sender_thread)
        request_started.send(WSGIHandler, environ={})
    # With the outbox enabled, publishing can only raise database errors.
    with record_crash():
        Publisher(seeded_random(sys.argv[1])).run(stop_signal)
