"""The state machine that runs the same steps against the Lua scripts and the model."""

from __future__ import annotations

import random
import sys
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import initialize

from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
from tests.model.base_rules import CONCURRENT_GROUPS, DAY_SECONDS, GROUPS, WORKERS, tiers
from tests.model.claim_checks import FetchRequest
from tests.model.coalescing_rules import CoalescingRules
from tests.model.corruption_rules import CorruptionRules
from tests.model.inspection_rules import INSPECTIONS, InspectionRules
from tests.model.invariants import check_drained, take_snapshot
from tests.model.lossy_transport import MAX_PROMOTED, MAX_TRIMMED
from tests.model.operator_rules import OperatorRules
from tests.model.publisher_rules import PublisherRules
from tests.model.worker_rules import settlements

FEATURES = (
    "options",
    "concurrency",
    "batch",
    "dead_group",
    "rates",
    "operators",
    "stop",
    "dead_letters",
)
MAX_DRAIN_ROUNDS = 500


class QueueMachine(
    PublisherRules, CoalescingRules, CorruptionRules, OperatorRules, InspectionRules
):
    """A queue's lifecycle, from the first publish until it has drained."""

    @initialize(
        disabled=st.frozensets(st.sampled_from(FEATURES), max_size=2),
        names=st.lists(st.tuples(st.sampled_from(GROUPS), tiers), min_size=4, max_size=10),
        bursts=st.sampled_from(((None, None),) * 4 + ((None, 2), (None, 4), (9, None))),
        max_depth=st.sampled_from((0, 5)),
        initial_settlements=st.lists(settlements, min_size=1, max_size=3),
        seed=st.integers(0, 2**32),
        use_low_limits=st.booleans(),
    )
    def populate(
        self,
        *,
        disabled: frozenset[str],
        names: list[tuple[str, int]],
        bursts: tuple[int | None, int | None],
        max_depth: int,
        initial_settlements: list[tuple[Any, ...]],
        seed: int,
        use_low_limits: bool,
    ) -> None:
        """Publish the initial messages and choose which features to test.

        Some features may be disabled, so that the remaining ones interact more often.
        """
        self.features, self.rng = frozenset(FEATURES) - disabled, random.Random(seed)
        self.transport.use_low_limits = use_low_limits
        if use_low_limits:
            self.model.max_promoted, self.model.max_trimmed = MAX_PROMOTED, MAX_TRIMMED
        if "rates" in self.features:
            self.bursts = self.model.default_bursts = bursts
        self._publish([self._make_message(name, tier=tier) for name, tier in names])
        if "concurrency" in self.features:
            self._publish(
                [self._make_message(CONCURRENT_GROUPS[0], width=2) for _ in range(len(names))]
            )
        self.max_depth = max_depth
        options = {"batch": 3, "preference": Preference(), "visibility_days": 1, "network": "ok"}
        for max_groups in (4, 2):
            self.fetch(
                worker=WORKERS[0], selection=initial_settlements, max_groups=max_groups, **options
            )
            initial_settlements = [
                (target_index, "dead", *rest) for target_index, _, *rest in initial_settlements
            ]

    # Teardown

    def teardown(self) -> None:
        """Drain the queue and check that no keys are leaked."""
        if sys.exception() is not self.initial_exception:
            return  # A step has already failed.
        for script in INSPECTIONS:
            self._run_inspection(script, self._pick_group(self.model.step), 1 + self.model.step % 3)
        self._unblock_all()
        self._drain()
        self.check_state()
        if self.model.dead:
            self._drop(list(self.model.dead), 0, lose_reply=False)
        self._remove_workers()
        check_drained(take_snapshot(self.redis, self.prefix))

    def _remove_workers(self) -> None:
        """Time out every worker, register one of them again, and then deregister them all."""
        for target_index in range(len(WORKERS)):
            self._heartbeat(target_index, 0, lose_reply=False)
            self._time_out_worker(WORKERS[-1 - target_index])
        self._heartbeat(0, 0, lose_reply=False)
        for target_index in range(len(WORKERS)):
            self._depart(target_index, 0, lose_reply=False)

    def _unblock_all(self) -> None:
        """Remove everything that blocks delivery, including pauses, rate limits and leases."""
        model = self.model
        if model.is_stopped:
            self._stop_or_start(0, 0, lose_reply=False)
        while model.suspensions:
            self._resume(0, 0, lose_reply=False)
        for name in list(model.rates):
            self._set_rate(name, "")
        for message in self._get_delayed_messages():
            if not message.is_due:
                self._make_due(message)
        for group in model.groups.values():
            if group.lease:
                self._expire_lease(group)

    def _drain(self) -> None:
        model, worker, rounds = self.model, WORKERS[0], 0
        acks: list[Settlement] = []
        while acks or model.groups or model.scheduled or model.held_messages:
            for group in self._get_parked_groups():
                self._unpark(group)
            result = self.transport.fetch(worker, acks, 50, visibility=DAY_SECONDS)
            statuses = [(settled.word, settled.left) for settled in result.settled]
            assert statuses == model.settle(acks)
            while model.get_due_messages():  # The transport repeats the fetch in the same way.
                model.promote()
            self._apply_fetch(FetchRequest(worker, 50), result)
            acks = [Settlement.ack(lease) for lease in result.leases]
            rounds += 1
            assert rounds < MAX_DRAIN_ROUNDS, f"the queue did not drain: {model.groups}"
