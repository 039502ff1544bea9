"""Steps that simulate workers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Lease
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.exceptions import OutcomeUnknown, StaleLease
from tests.model.base_rules import DAY_SECONDS, NO_TIER, WORKERS, BaseRules, choices, pick, step
from tests.model.claim_checks import FetchRequest, apply_extension, apply_fetch
from tests.model.invariants import take_snapshot
from tests.model.state import DAY_MS, TASK_RESULT, get_lease_key

settlements = st.tuples(
    choices,
    st.sampled_from(
        (
            *("ack", "ack", "ack", "retry", "crash", "release", "unclaim", "split", "unhandled"),
            *("dead", "dead_group", "halt", "decline"),
        )
    ),
    st.sampled_from((0, 0, DAY_SECONDS)),
    st.integers(0, 3),
    st.sampled_from(("poison", "max_attempts")),
)

# Visibility timeouts in days. They differ enough to be distinguishable even if the machine stalls.
visibilities = st.sampled_from((1, 2, 4))

fetch_arguments = {
    "worker": st.sampled_from(WORKERS),
    "selection": st.lists(settlements, max_size=3),
    "max_groups": st.sampled_from((4, 3, 2, 1, 0)),
    "free_threads": st.sampled_from((9, 9, 2, 1, 0)),
    "has_wakeup": st.booleans(),
    "batch": st.sampled_from((1, 3, 4)),
    "preference": st.builds(
        Preference, st.sampled_from((0, 0, 0, 2)), st.integers(0, 3), st.sampled_from((-1, -1, 3))
    ),
    "visibility_days": visibilities,
    "network": st.sampled_from(("ok", "ok", "ok", "lost", "late")),
}


class WorkerRules(BaseRules):
    """Steps that claim, settle and maintain leases, and update the worker registry."""

    # Workers

    @step(weight=8, **fetch_arguments)
    def fetch(
        self,
        *,
        worker: str,
        selection: list[tuple[Any, ...]],
        max_groups: int,
        batch: int,
        preference: Preference,
        visibility_days: int,
        network: str,
        free_threads: int = 50,
        has_wakeup: bool = False,
    ) -> None:
        """Run a fetch, optionally simulating a lost reply or a request that arrives too late."""
        to_settle = [self._make_settlement(*spec) for spec in selection] if self.leases else []
        self.sequences[worker] += 1
        number, last_token = self.sequences[worker], self.model.last_token
        if "batch" not in self.features:
            batch = 1
        if has_wakeup:
            self.redis.lpush(self._key("wake"), "1")
        request = FetchRequest(
            worker,
            max_groups,
            batch,
            preference,
            *self.bursts,
            visibility_days * DAY_MS,
            free_threads=free_threads,
            has_wakeup=has_wakeup,
        )
        if network == "late":
            self._recover(worker, last_token, number)
        call = calls.worker.fetch(
            self.prefix,
            worker,
            to_settle,
            max_groups,
            visibility_ms=request.visibility_ms,
            free_threads=free_threads,
            preference=preference,
            batch=batch,
            number=number,
            rates=self._get_rates(),
            with_places=True,
        )
        send = (
            self.transport.perform_with_lost_reply if network == "lost" else self.transport.perform
        )
        result = send(call)
        assert [(settled.word, settled.left) for settled in result.settled] == self.model.settle(
            to_settle
        )
        if network == "late":
            assert result.leases == [], "an abandoned fetch claimed a group"
            request = replace(request, max_groups=0)
        self._apply_fetch(request, result)
        if network == "lost":
            self._recover(worker, last_token, number)
        else:
            self._track_leases(result.leases)
            tokens = [lease.token for lease in result.leases]
            self.places.update(zip(tokens, result.places, strict=True))

    def _get_rates(self) -> Rates:
        return Rates(*map(_make_rate, self.bursts))

    def _make_settlement(self, *selection: Any) -> Settlement:
        """Build a settlement, sometimes with a refund, a task result or no message id."""
        settlement = self._make_outcome(*selection)
        lease = settlement.lease
        if self.rng.randrange(3) == 0:
            settlement = settlement._replace(unused=self.rng.randint(1, 1 + len(lease.rest)))
        if self.rng.randrange(3) == 0:
            task = self.rng.choice([lease, *map(lease.of, lease.rest)])
            return settlement._replace(result=TaskSuccess(task, TASK_RESULT, DAY_MS))
        if settlement.outcome == "release" and not settlement.done and self.rng.randrange(3) == 0:
            return settlement._replace(lease=lease._replace(id=""))
        return settlement

    def _make_outcome(
        self, target_index: int, outcome: str, delay: float, done: int, reason: str
    ) -> Settlement:
        lease = self._pick_lease(target_index)
        done = done % (1 + len(lease.rest))
        if outcome == "dead_group" and "dead_group" not in self.features:
            outcome = "dead"
        if self._is_paused(lease) and self.rng.randrange(2):
            outcome = "halt"  # Otherwise groups are rarely both paused and halted.
        if outcome == "ack":
            return Settlement.ack(lease, 1 + done)
        if outcome == "retry":
            return Settlement.retry(lease, delay, reason, done=done)
        if outcome == "crash":
            return Settlement.crash(lease, delay, reason, done=done)
        if outcome in ("release", "unclaim", "split"):
            return self._make_release(lease, outcome, delay, done)
        if outcome == "unhandled":  # The reason doubles as the topic name.
            return Settlement.unhandled(lease, DAY_SECONDS, reason)
        return Settlement(outcome, lease, reason, "boom", done)  # type: ignore[arg-type]

    def _make_release(self, lease: Lease, kind: str, delay: float, done: int) -> Settlement:
        if kind == "unclaim" and lease.token in self.places:
            return Settlement.unclaim(lease, self.places[lease.token])
        if kind != "release":
            return Settlement.split(lease, done=done)
        if self.rng.randrange(5) == 0:
            return Settlement.release(lease, done=done)._replace(note="cancel")
        if self.rng.randrange(2):
            return Settlement.snooze(lease, delay, done=done)
        return Settlement.release(lease, delay, "", done=done)

    def _apply_fetch(self, request: FetchRequest, result: FetchResult) -> None:
        self.model.promote()
        assert result.is_joining == (request.max_groups > 0 and bool(self.model.get_due_messages()))
        apply_fetch(self.model, request, result)

    def _track_leases(self, leases: list[Lease]) -> None:
        self.leases = [*self.leases, *leases][-12:]

    def _recover(self, worker: str, after_token: int, last_fetch: int) -> None:
        self._read_unmodelled_times()
        expected = self.model.recover(worker, after_token)
        assert (
            self.transport.recover(worker, after_token, last_fetch, rates=self._get_rates())
            == expected
        )

    @step(
        worker=st.sampled_from(WORKERS),
        min_tier=st.sampled_from((0, 0, 0, 3)),
        visibility_days=visibilities,
        lose_reply=st.booleans(),
    )
    def claim(self, *, worker: str, min_tier: int, visibility_days: int, lose_reply: bool) -> None:
        """Claim a single group with the `claim` script."""
        visibility_ms = visibility_days * DAY_MS
        call = calls.worker.claim(
            self.prefix, worker, visibility_ms=visibility_ms, min_tier=min_tier
        )
        self.min_wakeup_tier = NO_TIER  # Callers of `claim` don't wait for wake-up signals.
        # If the reply is lost, the lease remains until it expires or is recovered.
        send = self.transport.perform_with_lost_reply if lose_reply else self.transport.perform
        lease, wait_ms = send(replace(call, decode=lambda reply: (call.decode(reply), reply[1])))
        leases = [lease] if lease else []
        self.model.promote()
        result = FetchResult([], leases, wait_ms, *self._find_removed_messages())
        request = FetchRequest(
            worker, 1, preference=Preference(min_tier), visibility_ms=visibility_ms
        )
        apply_fetch(self.model, request, result)
        if not lose_reply:
            self._track_leases(leases)

    def _find_removed_messages(
        self,
    ) -> tuple[list[calls.worker.RemovedMessage], list[calls.worker.RemovedMessage]]:
        """Infer which messages `claim` dropped or dead-lettered, since its reply omits them."""
        snapshot = take_snapshot(self.redis, self.prefix)
        queued_ids = {
            m[:32].decode() for elements in snapshot.get_family("q:").values() for m in elements
        }
        dead = [dead_letter["element"][:32].decode() for dead_letter in snapshot.dead_letters()]
        removed = {
            message.id: calls.worker.RemovedMessage(group.name, message.id)
            for group in self.model.groups.values()
            for message in group.messages
            if message.id not in queued_ids
        }
        dead_lettered = [removed.pop(message_id) for message_id in dead if message_id in removed]
        return list(removed.values()), dead_lettered

    @step(
        weight=2,
        when=lambda self: self.leases,
        selection=settlements,
        mode=st.sampled_from(("settle", "settle", "paused", "ack", "nack", "wrong_id")),
        lose_reply=st.booleans(),
    )
    def settle(self, *, selection: tuple[Any, ...], mode: str, lose_reply: bool) -> None:
        """Settle one lease, optionally with a lost reply or the wrong message id."""
        if mode == "paused":
            self._pause_leased(self._pick_lease(selection[0]))
        settlement = self._make_settlement(*selection)
        lease, delay = settlement.lease, settlement.value if settlement.outcome == "retry" else "0"
        call = calls.worker.settle(self.prefix, settlement, rates=self._get_rates())
        if mode == "wrong_id" or (mode in ("ack", "nack") and not lease.id):
            lease = lease._replace(id="0" * 32)
        if mode in ("ack", "wrong_id"):
            settlement = Settlement.ack(lease, 1 + len(lease.rest))
            call = calls.worker.ack(self.prefix, lease)
        if mode == "nack":
            settlement = Settlement.retry(lease, int(delay) / 1000, "nack")
            call = calls.worker.nack(self.prefix, lease, delay_ms=int(delay), error="nack")
        expected = self.model.settle([settlement])
        if lose_reply:
            # The retry finds no lease and cannot determine whether the first call ended it.
            expected = [("unknown", 0)]
        assert [self._get_status(lambda: self._perform(call, lose_reply=lose_reply))] == expected
        for _ in range(1 + lose_reply if call.script == "fetch" else 0):
            self.model.promote()

    @staticmethod
    def _get_status(operation: Callable[[], int | None]) -> tuple[str, int | None]:
        """Run a lease operation and return its status and result."""
        try:
            return "ok", operation()
        except OutcomeUnknown:
            return "unknown", 0
        except StaleLease as error:
            return "moved" if "no longer first" in str(error) else "stale", 0

    def _pick_lease(self, target_index: int) -> Lease:
        """Pick a lease, choosing a stale one about a third of the time."""
        active = [lease for lease in self.leases if self.model.get_leased_group(lease)]
        stale = [lease for lease in self.leases if not self.model.get_leased_group(lease)]
        # Favour leases whose group is paused or has been leased again.
        active += 2 * [lease for lease in active if self._is_paused(lease)]
        stale += 2 * [lease for lease in stale if self._is_leased(get_lease_key(lease))]
        lease: Lease = pick(
            (stale or active) if target_index % 3 == 0 else (active or stale), target_index // 3
        )
        return lease

    def _pause_leased(self, lease: Lease) -> None:
        """Pause a group while its first message is being handled."""
        if self.model.get_leased_group(lease) and "operators" in self.features:
            self._pause_group(lease.group)

    def _is_paused(self, lease: Lease) -> bool:
        group = self.model.get_leased_group(lease)
        return group is not None and group.key in self.model.suspensions

    def _is_leased(self, key: str) -> bool:
        group = self.model.groups.get(key)
        return group is not None and group.lease is not None

    # Leases and the worker registry

    @step(
        weight=3,
        action_index=choices,
        target_index=choices,
        variant=choices,
        lose_reply=st.booleans(),
    )
    def run_maintenance(
        self, *, action_index: int, target_index: int, variant: int, lose_reply: bool
    ) -> None:
        """Run one of a worker's background operations."""
        lease_actions = (
            [self._renew, self._extend, self._recover_leases, self._blame, self._blame]
            if self.leases
            else []
        )
        candidates = [self._heartbeat, self._depart, self._adopt, *lease_actions, *lease_actions]
        self._pick_uniformly(candidates, action_index)(target_index, variant, lose_reply=lose_reply)

    def _renew(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Renew leases with a longer or shorter timeout, sometimes pausing a group first."""
        leases = [self._pick_lease(target_index + number) for number in range(1 + variant % 3)]
        if variant % 4 == 0:
            self._pause_leased(leases[0])
        visibility_ms = pick((1, 2, 4), variant) * DAY_MS
        call = calls.worker.renew(self.prefix, leases, visibility_ms=visibility_ms)
        self._assert_applied_per_send(
            call, lambda: self.model.renew(leases, visibility_ms), lose_reply=lose_reply
        )

    def _recover_leases(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Recover all of a worker's leases, or those issued after a given token."""
        worker = pick(WORKERS, variant)
        after_token = self._pick_lease(target_index).token if variant % 4 > 1 else 0
        is_dead = target_index % 2 == 1
        started = [lease.token for lease in self.leases[::2]] if variant % 3 else None
        self._read_unmodelled_times()
        for _ in range(1 + lose_reply):
            expected = self.model.recover(worker, after_token, is_dead=is_dead, started=started)
        call = calls.worker.recover(
            self.prefix,
            worker,
            after_token=after_token,
            is_dead=is_dead,
            started=started,
            rates=self._get_rates(),
        )
        assert self._perform(call, lose_reply=lose_reply) == ("0", expected)

    def _extend(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Add messages to a lease."""
        lease, max_size, budget = self._pick_lease(target_index), 2 + variant % 3, 4 - variant % 5
        group = self.model.get_leased_group(lease)
        call = calls.worker.extend(
            self.prefix,
            [(lease, max_size)],
            visibility_ms=group.lease.visibility_ms if group and group.lease else DAY_MS,
            rates=self._get_rates(),
            max_messages=budget,
        )
        send = self.transport.perform_with_lost_reply if lose_reply else self.transport.perform
        [extended] = send(call)
        limit = min(max_size, 1 + len(lease.rest) + budget)
        request = FetchRequest("", 0, limit, Preference(), *self.bursts)
        apply_extension(self.model, request, lease, extended)
        self.leases = [extended if other == lease else other for other in self.leases]

    def _blame(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Read or record crash evidence, and sometimes isolate the message as a worker would."""
        lease = self._pick_lease(target_index)
        stage, error = pick(("", "alone", "timeout"), variant), "hung" * (variant % 4 == 0)
        for _ in range(1 + lose_reply):
            expected = self.model.blame(lease, stage, error)
        call = calls.worker.blame(self.prefix, lease.key, lease.token, lease.id, stage, error=error)
        assert self._perform(call, lose_reply=lose_reply)[:3] == expected
        if not lease.rest and variant % 2:
            isolated = lease._replace(is_alone=True)
            self.leases = [isolated if other == lease else other for other in self.leases]

    def _heartbeat(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Send a heartbeat, then exercise the task result and metrics scripts."""
        worker, fields = pick(WORKERS, target_index), {"serves": str(variant)}
        call = calls.worker.heartbeat(self.prefix, worker, fields, retention_ms=DAY_MS)
        # Vary the schema version. The shard must keep the version of its first worker.
        version = calls.worker.SCHEMA_VERSION + (variant % 3 == 2)
        call = replace(call, arguments=[*call.arguments[:2], version, *call.arguments[3:]])
        worker_count = self.model.heartbeat(worker, fields, version)
        heartbeat = self._perform(call, lose_reply=lose_reply)
        assert (heartbeat.schema, heartbeat.workers) == (self.model.version, worker_count)
        ended = Lease(worker, 1, new_id(), b"", 0, 1, 0, 0, 0)
        record = calls.tasks.record_task(self.prefix, ended, "FAILED", b"!", retention_ms=DAY_MS)
        stored = self.transport.perform(record)
        assert stored
        replacement = calls.tasks.replace_errors(self.prefix, ended.id, stored.entries)
        assert self._perform(replacement, lose_reply=lose_reply) == 1
        link = calls.tasks.link_task(self.prefix, ended._replace(id=new_id()), ended.id)
        self._perform(link, lose_reply=lose_reply)
        progress = calls.tasks.progress(self.prefix, ended, [TaskSuccess(ended, b"", DAY_MS)])
        assert not self.transport.perform(progress)
        report = calls.tasks.report_task(self.prefix, ended, 1, b"half", retention_ms=DAY_MS)
        self._perform(report, lose_reply=lose_reply)
        assert (
            self.transport.perform(calls.tasks.result(self.prefix, record.arguments[0])) is not None
        )
        self.transport.perform(
            calls.worker.report_metrics(self.prefix, [("poison", TopicStats(handled=1))])
        )
        assert sorted(heartbeat.jobs) == sorted(self.model.get_unclaimed_jobs())

    def _adopt(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Resume the groups that were parked for lack of a handler."""
        topic = pick(("poison", "max_attempts"), target_index)
        for _ in range(1 + lose_reply):
            expected = self.model.adopt(topic)
        call = calls.worker.adopt(self.prefix, [topic])
        assert self._perform(call, lose_reply=lose_reply) == ("0", expected)

    def _depart(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        worker = pick(WORKERS, target_index)
        call = calls.worker.unregister(self.prefix, worker)
        self.model.depart(worker)
        assert self._perform(call, lose_reply=lose_reply) == 0


def _make_rate(burst: int | None) -> Rate | None:
    return Rate(DAY_MS * 1000, burst) if burst else None
