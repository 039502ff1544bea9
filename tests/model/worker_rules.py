"""Which steps do workers take?"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.calls import Preference, Settlement, Turned
from groupqueue.core.histogram import TopicStats
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Lease
from groupqueue.core.rates import Rate, Rates
from groupqueue.exceptions import OutcomeUnknown, StaleLease
from tests.model.base_rules import DAY_SECONDS, NO_TIER, WORKERS, Steps, choices, one_of, step
from tests.model.claim_checks import Request, follow
from tests.model.invariants import read_all
from tests.model.state import DAY_MS, key_of

settlements = st.tuples(
    choices,
    st.sampled_from(("ack", "ack", "retry", "release", "unhandled", "dead", "dead_group", "halt")),
    st.sampled_from((0, 0, DAY_SECONDS)),
    st.integers(0, 3),
    st.sampled_from(("poison", "max_attempts")),
)

# Each a day or more from the others, so that no stall makes one look like another.
visibilities = st.sampled_from((1, 2, 4))

turns = {
    "worker": st.sampled_from(WORKERS),
    "chosen": st.lists(settlements, max_size=3),
    "want": st.sampled_from((4, 3, 2, 1, 0)),
    "free_threads": st.sampled_from((9, 9, 2, 1, 0)),
    "has_hint": st.booleans(),
    "batch": st.sampled_from((1, 3, 4)),
    "preference": st.builds(
        Preference, st.sampled_from((0, 0, 0, 2)), st.integers(0, 3), st.sampled_from((-1, -1, 3))
    ),
    "visibility_days": visibilities,
    "fate": st.sampled_from(("answered", "answered", "answered", "lost", "late")),
}


class Working(Steps):
    """Claim, settle, renew, recover and recount; enter the registry and leave it."""

    # Workers ---------------------------------------------------------------------------

    @step(weight=8, **turns)
    def turn(
        self,
        *,
        worker: str,
        chosen: list[tuple[Any, ...]],
        want: int,
        batch: int,
        preference: Preference,
        visibility_days: int,
        fate: str,
        free_threads: int = 50,
        has_hint: bool = False,
    ) -> None:
        """Settle and claim; perhaps the reply is lost, or the worker has given the turn up."""
        ends = [self._settlement(*one) for one in chosen] if self.leases else []
        self.numbers[worker] += 1
        number, last_token = self.numbers[worker], self.model.last_token
        if "batch" not in self.features:
            batch = 1
        if has_hint:
            self.redis.lpush(self._key("wake"), "1")
        request = Request(
            worker,
            want,
            batch,
            preference,
            *self.bursts,
            visibility_days * DAY_MS,
            free_threads=free_threads,
            has_hint=has_hint,
        )
        if fate == "late":
            self._recover(worker, last_token, number)
        call = calls.turn(
            self.prefix,
            worker,
            ends,
            want,
            visibility_ms=request.visibility_ms,
            free_threads=free_threads,
            preference=preference,
            batch=batch,
            number=number,
            rates=Rates(*map(_rate, self.bursts)),
        )
        send = self.transport.send_unheard if fate == "lost" else self.transport.perform
        turned = send(call)
        assert [(one.word, one.left) for one in turned.settled] == self.model.settle(ends)
        if fate == "late":
            assert turned.leases == [], "a turn that was given up claimed something"
            request = replace(request, want=0)
        self._follow(request, turned)
        if fate == "lost":
            self._recover(worker, last_token, number)
        else:
            self._remember(turned.leases)

    def _settlement(
        self, which: int, outcome: str, delay: float, done: int, reason: str
    ) -> Settlement:
        lease = self._lease(which)
        done = done % (1 + len(lease.rest))
        if outcome == "dead_group" and "doom" not in self.features:
            outcome = "dead"
        if self._is_paused(lease) and self.chance.randrange(2):
            outcome = "halt"  # else few groups are held twice
        if outcome == "ack":
            return Settlement.ack(lease, 1 + done)
        if outcome == "retry":
            return Settlement.retry(lease, delay, reason, done=done)
        if outcome == "release":
            return Settlement.release(lease, delay, "", done=done)
        if outcome == "unhandled":  # of a topic that is called like a reason
            return Settlement.unhandled(lease, DAY_SECONDS, reason)
        return Settlement(outcome, lease, reason, "boom", done)  # type: ignore[arg-type]

    def _follow(self, request: Request, turned: Turned) -> None:
        self.model.promote()
        assert turned.is_joining == (request.want > 0 and bool(self.model.still_to_join()))
        follow(self.model, request, turned)

    def _remember(self, leases: list[Lease]) -> None:
        self.leases = [*self.leases, *leases][-12:]

    def _recover(self, worker: str, after_token: int, upto_turn: int) -> None:
        expected = self.model.recover(worker, after_token)
        assert self.transport.recover(worker, after_token, upto_turn) == expected

    @step(
        worker=st.sampled_from(WORKERS),
        min_tier=st.sampled_from((0, 0, 0, 3)),
        visibility_days=visibilities,
        is_lost=st.booleans(),
    )
    def claim(self, *, worker: str, min_tier: int, visibility_days: int, is_lost: bool) -> None:
        """Claim one group; the reply tells nothing of what was dropped on the way."""
        visibility_ms = visibility_days * DAY_MS
        call = calls.claim(self.prefix, worker, visibility_ms=visibility_ms, min_tier=min_tier)
        self.told_tier = NO_TIER  # workers that claim like this wait for no hint
        # A lease whose reply is lost stays until it ends, or its worker asks for it.
        send = self.transport.send_unheard if is_lost else self.transport.perform
        lease, wait_ms = send(replace(call, decode=lambda reply: (call.decode(reply), reply[1])))
        leases = [lease] if lease else []
        self.model.promote()
        turned = Turned([], leases, wait_ms, *self._vanished())
        request = Request(worker, 1, preference=Preference(min_tier), visibility_ms=visibility_ms)
        follow(self.model, request, turned)
        if not is_lost:
            self._remember(leases)

    def _vanished(self) -> tuple[list[calls.RemovedMessage], list[calls.RemovedMessage]]:
        """Return what a claim dropped and set aside."""
        found = read_all(self.redis, self.prefix)
        there = {m[:32].decode() for elements in found.each("q:").values() for m in elements}
        dead = [letter["element"][:32].decode() for letter in found.letters()]
        lost = {
            message.id: calls.RemovedMessage(group.name, message.id)
            for group in self.model.groups.values()
            for message in group.messages
            if message.id not in there
        }
        buried = [lost.pop(identifier) for identifier in dead if identifier in lost]
        return list(lost.values()), buried

    @step(
        weight=2,
        when=lambda self: self.leases,
        chosen=settlements,
        how=st.sampled_from(("settle", "settle", "paused", "ack", "nack", "wrong")),
        is_lost=st.booleans(),
    )
    def settle(self, *, chosen: tuple[Any, ...], how: str, is_lost: bool) -> None:
        """End a lease by itself, perhaps unheard, or naming a message that is not the head."""
        if how == "paused":
            self._pause_leased(self._lease(chosen[0]))
        end = self._settlement(*chosen)
        lease, delay = end.lease, end.value if end.outcome == "retry" else "0"
        call = calls.settle(self.prefix, end)
        if how == "wrong":
            lease = lease._replace(id="0" * 32)
        if how in ("ack", "wrong"):
            end = Settlement.ack(lease, 1 + len(lease.rest))
            call = calls.ack(self.prefix, lease)
        if how == "nack":
            end = Settlement.retry(lease, int(delay) / 1000, "nack")
            call = calls.nack(self.prefix, lease, delay_ms=int(delay), error="nack")
        expected = self.model.settle([end])
        if is_lost:
            # It is sent again and finds the lease gone, by itself or by another.
            expected = [("unknown", 0)]
        assert [self._said(lambda: self._perform(call, is_lost=is_lost))] == expected
        for _ in range(1 + is_lost if call.script == "turn" else 0):
            self.model.promote()

    @staticmethod
    def _said(attempt: Callable[[], int | None]) -> tuple[str, int | None]:
        """Return the script's word for what became of a lease, and what it said beside."""
        try:
            return "ok", attempt()
        except OutcomeUnknown:
            return "unknown", 0
        except StaleLease as error:
            return "moved" if "no longer the head" in str(error) else "stale", 0

    def _lease(self, which: int) -> Lease:
        """Return a lease, one in three times one that does not hold any more."""
        good = [lease for lease in self.leases if self.model.held(lease)]
        stale = [lease for lease in self.leases if not self.model.held(lease)]
        # Rather one whose group is paused, or another's by now.
        good += 2 * [lease for lease in good if self._is_paused(lease)]
        stale += 2 * [lease for lease in stale if self._is_leased(key_of(lease))]
        lease: Lease = one_of((stale or good) if which % 3 == 0 else (good or stale), which // 3)
        return lease

    def _pause_leased(self, lease: Lease) -> None:
        """An operator holds a group while its head is being handled."""
        if self.model.held(lease) and "operators" in self.features:
            self._pause_group(lease.group)

    def _is_paused(self, lease: Lease) -> bool:
        group = self.model.held(lease)
        return group is not None and group.key in self.model.holds

    def _is_leased(self, key: str) -> bool:
        group = self.model.groups.get(key)
        return group is not None and group.lease is not None

    # Leases and the registry -------------------------------------------------------------

    @step(weight=3, what=choices, which=choices, other=choices, is_lost=st.booleans())
    def keep(self, *, what: int, which: int, other: int, is_lost: bool) -> None:
        """Do something for leases, or for workers."""
        of_leases = [self._renew, self._find_lost, self._recount] if self.leases else []
        possible = [self._beat, self._leave, self._adopt, *of_leases, *of_leases]
        self._one_of(possible, what)(which, other, is_lost=is_lost)

    def _renew(self, which: int, other: int, *, is_lost: bool) -> None:
        """Push deadlines out, or pull them in, of the leases that still hold, paused or not."""
        leases = [self._lease(which + number) for number in range(1 + other % 3)]
        if other % 4 == 0:
            self._pause_leased(leases[0])
        visibility_ms = one_of((1, 2, 4), other) * DAY_MS
        call = calls.renew(self.prefix, leases, visibility_ms=visibility_ms)
        self._act(call, lambda: self.model.renew(leases, visibility_ms), is_lost=is_lost)

    def _find_lost(self, which: int, other: int, *, is_lost: bool) -> None:
        """Hand back what a worker was given after a lease that it knows, or when it knows none."""
        worker = one_of(WORKERS, other)
        after_token = self._lease(which).token if other % 4 > 1 else 0
        is_dead = which % 2 == 1
        for _ in range(1 + is_lost):
            expected = self.model.recover(worker, after_token, is_dead=is_dead)
        call = calls.recover(self.prefix, worker, after_token=after_token, is_dead=is_dead)
        assert self._perform(call, is_lost=is_lost) == ("0", expected)

    def _recount(self, which: int, other: int, *, is_lost: bool) -> None:
        """Say that a leased message is not being handled yet, or that it is now."""
        lease = self._lease(which)
        group = self.model.held(lease)
        change: Any = 1 if group and group.lease and not group.lease.is_counted else -1
        call = calls.recount(self.prefix, lease, change)
        send = self.transport.send_unheard if is_lost else self.transport.perform
        assert self._said(lambda: send(call))[0] == self.model.recount(lease, change)

    def _beat(self, which: int, other: int, *, is_lost: bool) -> None:
        """Enter the registry, or be still there."""
        worker, fields = one_of(WORKERS, which), {"serves": str(other)}
        call = calls.heartbeat(self.prefix, worker, fields, kept_ms=DAY_MS)
        # A worker of another version comes at times; the first that ever came has decided.
        version = calls.SCHEMA_VERSION + (other % 3 == 2)
        call = replace(call, arguments=[*call.arguments[:2], version, *call.arguments[3:]])
        known = self.model.heartbeat(worker, fields, version)
        beat = self._perform(call, is_lost=is_lost)
        assert (beat.schema, beat.workers) == (self.model.version, known)
        record = calls.record_published(self.prefix, new_id(), worker, b"", kept_ms=DAY_MS)
        self.transport.perform(record)
        assert self.transport.perform(calls.result(self.prefix, record.arguments[0])) is not None
        self.transport.perform(calls.report(self.prefix, [("poison", TopicStats(handled=1))]))
        assert sorted(beat.jobs) == sorted(self.model.free_jobs())

    def _adopt(self, which: int, other: int, *, is_lost: bool) -> None:
        """Have a handler for topics that others had none for."""
        topic = one_of(("poison", "max_attempts"), which)
        for _ in range(1 + is_lost):
            expected = self.model.adopt(topic)
        call = calls.adopt(self.prefix, [topic])
        assert self._perform(call, is_lost=is_lost) == ("0", expected)

    def _leave(self, which: int, other: int, *, is_lost: bool) -> None:
        """Leave the registry."""
        worker = one_of(WORKERS, which)
        call = calls.depart(self.prefix, worker)
        self._act(call, lambda: self.model.depart(worker), is_lost=is_lost)


def _rate(burst: int | None) -> Rate | None:
    return Rate(DAY_MS * 1000, burst) if burst else None
