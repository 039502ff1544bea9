"""Tests for messages that must not be acknowledged even though their handler returned normally."""

from __future__ import annotations

import copy
import os
import signal
import subprocess
import sys
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from asgiref.sync import async_to_sync

from groupqueue import handler, publish, registry
from groupqueue.worker.execution import executor
from tests.markdown import ROOT
from tests.worker.local_worker import LocalWorker

pytestmark = pytest.mark.usefixtures("default_client")

# Single-threaded, because without the fork hooks a child could wait for the GIL forever.
C_FORK = """
import ctypes, os, signal, django
django.setup()
from groupqueue import handler, publish
from groupqueue.common import os_signals
from tests.worker.local_worker import LocalWorker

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
    worker = LocalWorker()
    worker.run_call(worker.start(*worker.claim()))
    if os.getpid() != parent:
        os._exit(99)
"""


@pytest.mark.long
def test_child_forked_from_c_code_settles_nothing_and_exits_on_sigterm() -> None:
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.settings"}

    output = subprocess.check_output([sys.executable, "-c", C_FORK], cwd=ROOT, env=environment)

    assert [int(code) for code in output.split()] == [0, -signal.SIGTERM]


@pytest.mark.parametrize("cause", ["renewal", "freeze"])
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_message_is_released_if_handler_returns_after_lease_loss(
    monkeypatch, kind: str, cause: str
) -> None:
    def lose_lease(delivery: Any) -> None:
        assert not delivery.lease_lost
        if cause == "renewal":
            worker.lose(held)
        else:  # No other thread has run since.
            with monkeypatch.context() as patch:
                clock = SimpleNamespace(monotonic=lambda: held.expires_at)
                patch.setattr("groupqueue.worker.call.time", clock)
                assert delivery.lease_lost
        assert delivery.lease_lost
        assert copy.deepcopy(delivery).get_call is None

    async def alose_lease(delivery: Any) -> None:
        lose_lease(delivery)

    monkeypatch.setattr(registry, "_handlers", {})
    handler("t")(lose_lease if kind == "sync" else alose_lease)
    publish("t", None, group="g")
    worker = LocalWorker()
    [held] = worker.claim()
    call = worker.start(held)

    if kind == "sync":
        worker.run_call(call)
    else:
        worker.table.begin(call)
        worker.table.finish(call, async_to_sync(executor.arun)(call, AsyncMock()))

    assert held.settlement
    assert (held.settlement.outcome, held.settlement.done) == ("release", 0)
