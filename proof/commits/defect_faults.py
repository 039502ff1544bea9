"""Publish messages that kill or block worker processes, one fault at a time.

They are too disruptive to be part of the publishers' random mix.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Sequence

from django.db import Error, connection, transaction

from proof.commits.faults import FaultFunction
from proof.commits.history import Defect
from proof.commits.message_kinds import Kind, enqueue
from proof.commits.oracle import DEFECTIVE
from proof.commits.state import PUBLISHING_PAUSED

FAMILY = DEFECTIVE


class DefectFaults:
    """Publishes each defective message to a new group, between two healthy messages."""

    def __init__(self) -> None:
        self._groups = (f"{FAMILY}-{number}" for number in itertools.count())
        self.quick: Sequence[FaultFunction] = (
            self.poison,
            self.async_timeout_once,
            self.final_task_timeout,
        )
        """A subset that needs few process restarts."""
        self.all: Sequence[FaultFunction] = (
            *self.quick,
            self.poison_pair,
            self.timeout_once,
            self.thread_timeout_once,
            self.final_timeout,
            self.final_timeout_with_gil,
        )

    def poison(self) -> bool:
        return self._publish("crash", _make_kind("async"))

    def poison_pair(self) -> bool:
        """Publish two poison messages, so that one can crash while the other is quarantined."""
        return self._publish("crash", _make_kind("once"), _make_kind("mixed"))

    def timeout_once(self) -> bool:
        return self._publish("hang_once", _make_kind("timeout"))

    def async_timeout_once(self) -> bool:
        return self._publish("hang_once", _make_kind("async_timeout"))

    def thread_timeout_once(self) -> bool:
        return self._publish("hang_once", _make_kind("thread_timeout"))

    def final_timeout(self) -> bool:
        return self._publish("hang", _make_kind("final_timeout"))

    def final_task_timeout(self) -> bool:
        return self._publish("hang", Kind("timeout_task", FAMILY, "timeout_task", enqueue))

    def final_timeout_with_gil(self) -> bool:
        return self._publish("hold_gil", _make_kind("final_timeout"))

    def _publish(self, defect: Defect, *kinds: Kind) -> bool:
        while PUBLISHING_PAUSED.exists():
            time.sleep(0.1)
        try:
            with contextlib.closing(connection), transaction.atomic():
                for kind, group in zip(kinds, self._groups, strict=False):
                    kind.publish(group)
                    kind.publish(group, defect=defect)
                    kind.publish(group)
        except Error:
            return False
        return True


def _make_kind(topic: str) -> Kind:
    return Kind(f"{FAMILY}_{topic}", FAMILY, topic)
