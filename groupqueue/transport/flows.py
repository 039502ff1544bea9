"""Run flows with real sleeps, which `core` can't do because it has no clock."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from groupqueue.core.calls.common import Flow, ScriptCall, T, run_flow


def perform_flow(flow: Flow[T], perform: Callable[[ScriptCall[Any]], Any]) -> T:
    return run_flow(flow, perform, time.sleep)
