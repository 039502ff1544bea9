"""Report the bugs that the product catches, because it may retry them without logging them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.outbox.sliced_flows import SlicedFlow
from groupqueue.worker.execution.failures import get_failure_result
from proof.simulation.seams.replacing import replace_everywhere
from proof.simulation.world import World


def install() -> None:
    """Watch the errors of the relay's steps, and those that fail a call."""
    SlicedFlow.run = _watch(SlicedFlow.run)  # type: ignore[method-assign]
    BacklogSender.send_all = _watch(BacklogSender.send_all)  # type: ignore[method-assign]

    def get_result(call: Any, error: BaseException, finished: Any) -> Any:
        World.current.record_if_bug(error)
        return get_failure_result(call, error, finished)

    replace_everywhere(get_failure_result, get_result)


def _watch(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def watched(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except Exception as error:
            World.current.record_if_bug(error)
            raise

    return watched
