"""Warn if a task has enqueued its next step behind steps that were already waiting.

The check runs after the task has returned, outside its transaction and the event loop. Sending the
next step has then also sent its group's earlier outbox rows, so only Redis has to be asked.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from functools import partial
from typing import Any

from django.core.signals import setting_changed
from django.dispatch import receiver

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import split_element
from groupqueue.exceptions import GroupQueueError
from groupqueue.registry.step_warnings import log_once
from groupqueue.transport.connections import get_transport
from groupqueue.transport.deadlines import time_limit
from groupqueue.transport.flows import perform_flow

MAX_CHECKS = 10
"""For each task, within `CHECK_PERIOD_SECONDS`. Each check costs a round trip."""
CHECK_PERIOD_SECONDS = 10.0
TIMEOUT_SECONDS = 0.5

_check_times: defaultdict[str, deque[float]] = defaultdict(partial(deque, maxlen=MAX_CHECKS))
"""The monotonic times of each task's latest checks."""


def warn_if_steps_wait(delivery: Delivery) -> None:
    """Check a successful call that has a `_next_step`, unless its task has used up its checks."""
    is_ordered = not delivery.lease.lane
    may_check = is_ordered and _has_time(delivery) and _take_check(delivery.name)
    if not (may_check and _has_waiting_step(delivery)):
        return
    if delivery._next_step == delivery.name:
        log_once(
            "%s enqueued itself, so the steps that are waiting in its group run before the new"
            " call. If they must wait, finish the work in one call. To try again later, raise"
            " Snooze, which repeats the call with the same arguments. With once=True, it also"
            " rolls back the call's writes",
            delivery.name,
            extra={"action": "task_joins_own_group"},
        )
    else:
        log_once(
            "%s was enqueued by %s in the same group, so it runs after the steps that were already"
            " waiting. If they must wait for it, enqueue all the steps together instead."
            " Without once=True, each attempt enqueues it again",
            delivery._next_step,
            delivery.name,
            extra={"action": "task_joins_own_group"},
        )


def _has_time(delivery: Delivery) -> bool:
    """Return whether the call is so far from its timeout that a slow check can't cause one."""
    call = delivery.get_call() if delivery.get_call else None
    return not call or call.deadline - time.monotonic() > 4 * TIMEOUT_SECONDS


def _take_check(name: str) -> bool:
    now = time.monotonic()
    times = _check_times[name]
    if len(times) == MAX_CHECKS and now - times[0] < CHECK_PERIOD_SECONDS:
        return False
    times.append(now)
    return True


def _has_waiting_step(delivery: Delivery) -> bool:
    """Return whether the group's next message is older than those that the call has enqueued."""
    # A lease's finished messages stay in the group until it is settled.
    position = delivery.leased_ids.index(delivery.id)

    def peek(prefix: str) -> ScriptCall[list[Any]]:
        return calls.inspection.peek(prefix, delivery.group, position, 2, list)

    flow = conf.get_config(delivery.queue).shards.run_for_group(delivery.group, peek)
    try:
        with time_limit(TIMEOUT_SECONDS):
            _depth, elements = perform_flow(flow, get_transport(delivery.queue).perform)
    except GroupQueueError:
        return False
    match [split_element(element)[0] for element in elements]:
        case [delivery.id, next_id]:
            return bool(next_id < delivery._first_enqueued_id)
    return False


@receiver(setting_changed)
def _clear_check_times(**_: object) -> None:
    _check_times.clear()
