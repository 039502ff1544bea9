"""Interleave publishers, relays, handlers and losses at random, between their calls to Redis."""

from __future__ import annotations

import contextlib
import os
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from django.db import transaction

from groupqueue import get_queue, publish
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox.senders import keeping
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from tests.durable.conftest import ALL_DATABASES, Snapshots, count_rows, new_relay, relay

GROUPS = "ab"
STEPS = 100 * int(os.environ.get("FUZZ_TIMES", "1"))


class Scenario:
    """Any call to Redis can be preceded or followed by other steps, or lose its reply."""

    def __init__(self, snapshots: Snapshots, losses: str, seed: int) -> None:
        self._snapshots, self._random = snapshots, random.Random(seed)
        self._saved = snapshots.save()
        self._lose = {"flush": snapshots.flush, "snapshot": self._restore, "split": self._swap}[
            losses
        ]
        self._can_purge = losses == "flush"  # An older state brings purged messages back.
        self._relays = [new_relay("first"), new_relay("second")]
        self._messages: dict[str, tuple[str, int]] = {}
        self._purged = Counter[str]()
        """The number of each group's messages that no handler may receive any longer."""
        self._optional = Counter[str]()
        """The same, including those of interrupted purges."""
        self.published, self.handled = Counter[str](), Counter[str]()
        self.depth = 0

    def step(self) -> None:
        steps = {self._publish: 9, self.handle: 5, self._poll: 2, self._lose: 1, self._save: 1}
        steps[self._purge] = self._can_purge and not self.depth
        self.depth += 1
        self._random.choices(list(steps), list(steps.values()))[0]()
        self.depth -= 1

    def interrupt(self, call: Callable[[], Any]) -> Any:
        if not 0 < self.depth < 3:
            return call()
        if self._random.random() < 0.1:
            self.step()
        reply = call()
        if self._random.random() < 0.1:
            self.step()
        if self._random.random() < 0.02:
            raise ServerUnavailable("the reply was lost")
        return reply

    def handle(self) -> bool:
        depth, self.depth = self.depth, 0  # A saved lease would block its group.
        if lease := get_transport().claim("worker", 600):
            group, number = self._messages[lease.id]
            assert self._purged[group] <= number <= max(self.handled[group], self._optional[group])
            self.handled[group] = max(self.handled[group], number + 1)
            get_transport().ack(lease)
        self.depth = depth
        return bool(lease)

    def assert_all_handled(self) -> None:
        assert self.handled | self._optional == self.published

    def _publish(self) -> None:
        with pytest.MonkeyPatch.context() as patch, transaction.atomic():
            # With 0, a publisher moves every row, like those of earlier releases.
            patch.setattr(keeping, "MAX_PREDECESSORS", self._random.choice([0, 3, 15, 15, 15]))
            for group in self._random.choices(GROUPS, k=self._random.choice([1, 1, 3])):
                message_id = publish("t", 0, group=group)
                self._messages[message_id] = group, self.published[group]
                self.published[group] += 1

    def _poll(self) -> None:
        if self._relays:
            table = self._relays.pop()
            table.poll(leader_only=False)
            self._relays.insert(0, table)

    def _purge(self) -> None:
        group = self._random.choice(GROUPS)
        count, optional = self.published[group], self._optional[group]
        self._optional[group] = 10**9
        with contextlib.suppress(ServerUnavailable):
            get_queue().purge(group)
            self._purged[group] = count
        self._optional[group] = max(optional, self.published[group])

    def _save(self) -> None:
        self._saved = self._snapshots.save()

    def _restore(self) -> None:
        self._snapshots.restore(self._saved)

    def _swap(self) -> None:
        other = self._snapshots.save()
        self._restore()
        self._saved = other


@ALL_DATABASES
@pytest.mark.parametrize("losses", ["flush", "snapshot", "split"])
def test_no_message_is_lost_or_overtaken(losses, snapshots, monkeypatch) -> None:
    scenario, perform = (
        Scenario(snapshots, losses, int(os.environ.get("SEED", "1"))),
        RedisTransport.perform,
    )
    monkeypatch.setattr(
        RedisTransport, "perform", lambda *args: scenario.interrupt(lambda: perform(*args))
    )

    for _ in range(STEPS):
        scenario.step()
    while relay() or scenario.handle():
        pass

    scenario.assert_all_handled()
    assert count_rows() == (0, 0)
