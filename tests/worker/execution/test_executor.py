"""Tests for messages that must not be acknowledged even though their handler returned normally."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from groupqueue import handler, handlers, publish
from groupqueue.conf import get_config
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution.executor import call, call_async, prepare
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.lease_renewal import mark_lost
from tests.markdown import ROOT

pytestmark = pytest.mark.usefixtures("default_client")

# Single-threaded, because without the fork hooks a child could wait for the GIL forever.
C_FORK = """
import ctypes, math, os, signal, django
django.setup()
from groupqueue import handler, publish
from groupqueue.conf import get_config
from groupqueue.transport.connections import get_transport
from groupqueue.worker import os_signals
from groupqueue.worker.execution import executor

@handler("fork")
def fork(delivery):
    if child := ctypes.PyDLL(None).fork():
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
    elif delivery.group == "terminated":
        signal.raise_signal(signal.SIGTERM)

os_signals.install_signal_handler(signal.SIGTERM, lambda *_: None)
parent = os.getpid()
for group in ("returns", "terminated"):
    publish("fork", None, group=group)
    lease = get_transport("default").claim("worker", 3600)
    in_flight = executor.InFlight(get_config("default"), lease, math.inf, 0)
    executor.prepare(in_flight)
    executor.handle(in_flight)
    if os.getpid() != parent:
        os._exit(99)
"""


@pytest.mark.long
def test_child_forked_from_c_code_settles_nothing_and_exits_on_sigterm() -> None:
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.settings"}

    output = subprocess.check_output([sys.executable, "-c", C_FORK], cwd=ROOT, env=environment)

    assert [int(code) for code in output.split()] == [0, -signal.SIGTERM]


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_message_is_released_if_handler_returns_after_lease_loss(monkeypatch, kind: str) -> None:
    def lose_lease(delivery: Any) -> None:
        mark_lost([in_flight])

    async def alose_lease(delivery: Any) -> None:
        lose_lease(delivery)

    monkeypatch.setattr(handlers, "_handlers", {})
    handler("t")(lose_lease if kind == "sync" else alose_lease)
    publish("t", None, group="g")
    lease = get_transport("default").claim("worker", 3600)
    assert lease
    in_flight = InFlight(get_config("default"), lease, math.inf, 0)
    prepare(in_flight)

    (call if kind == "sync" else async_to_sync(call_async))(in_flight)

    assert in_flight.settlement
    assert (in_flight.settlement.outcome, in_flight.settlement.done) == ("release", 0)
