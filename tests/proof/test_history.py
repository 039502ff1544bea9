"""Run the checker on a real history produced by concurrent threads."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.dead_letters import OvertakingEntries, UnseenDeadLetters
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease
from groupqueue.core.settlements import TaskSuccess
from groupqueue.transport.redis import RedisTransport
from proof import history
from proof.checker import Limits, Verdict, check
from proof.event_log import Recorder, read_records
from proof.operation_checker import OperationChecker
from proof.script_tracing import tracing
from proof.violations import Findings
from support.servers import wait_until

GROUPS = ("a", "b", "c", "wide")
LONG_SECONDS, SHORT_SECONDS = 60.0, 0.02


class Run:
    """Publishers, workers and an operator that share one shard and one event log."""

    def __init__(self, client: redis.Redis, prefix: str, folder: Path) -> None:
        self.redis, self.folder = client, folder
        self.transport = RedisTransport(client, prefix)
        self.prefix, self.queue = prefix, prefix.partition("{")[2].rpartition(":")[0]
        self.recorder = Recorder(folder / "run.jsonl")
        self.leases: list[Lease] = []
        """Every lease granted so far, kept for sending stale settlements."""

    def publish(self, seed: int) -> None:
        """Publish messages of all kinds."""
        rng = random.Random(seed)
        for _ in range(60):
            self.send([self._envelope(rng) for _ in range(rng.randint(1, 3))])

    def send(self, envelopes: list[Envelope]) -> None:
        """Publish messages in one call, and log that call."""
        for phase in ("invoke", "ok"):
            for envelope in envelopes:
                fields = {"id": envelope.id, "group": envelope.group, "queue": self.queue}
                self.recorder.write("publish", phase=phase, **fields)  # type: ignore[arg-type]
            if phase == "invoke":
                self.transport.publish_envelopes(envelopes)

    def _envelope(self, rng: random.Random) -> Envelope:
        group, kind = rng.choice(GROUPS), rng.random()
        options = EnvelopeOptions(width=2) if group == "wide" else None
        if kind < 0.1:
            options = EnvelopeOptions(due=rng.choice(("+1", "+20")), hold=rng.random() < 0.5)
        elif kind < 0.2:
            options = EnvelopeOptions(expires_ms=rng.choice((1, 60_000)))
        elif kind < 0.25:
            options = EnvelopeOptions(dedup_key="key", dedup_ms=60_000, digest="same")
        return Envelope(new_id(), group, 0, b"body", options)

    def work(self, seed: int) -> None:
        """Claim leases and settle them with random outcomes, letting some expire first."""
        rng, name, settlements = random.Random(seed), f"worker-{seed}", list[Settlement]()
        for number in range(1, 90):
            seconds = rng.choice((SHORT_SECONDS, LONG_SECONDS, LONG_SECONDS))
            batch, turns = rng.choice((1, 3)), rng.choice((None, 0, 1))
            leases = self.turn(name, settlements, seconds, batch=batch, number=number, turns=turns)
            if seconds == SHORT_SECONDS and rng.random() < 0.5:
                wait_until(
                    lambda leases=leases: not self._any_active(leases), "the leases to expire"
                )
            settlements = [_random_settlement(rng, lease) for lease in leases if rng.random() < 0.9]
            if rng.random() < 0.2 and self.leases:
                old = rng.choice(self.leases)
                settlements.append(_random_settlement(rng, old))
                self.transport.renew([old], SHORT_SECONDS)
                self.transport.perform(
                    calls.worker.blame(self.prefix, old.key, old.token, old.id, "run")
                )
            if rng.random() < 0.1:
                started = {lease.token for lease in leases if rng.random() < 0.5}
                self.transport.recover(name, 0, is_dead=True, started=started)
            if rng.random() < 0.1:
                self.transport.recover(name, max((lease.token for lease in leases), default=0))
        self.turn(name, settlements, LONG_SECONDS, want=0)

    def turn(
        self,
        name: str,
        settlements: list[Settlement],
        seconds: float,
        *,
        batch: int = 1,
        number: int = 0,
        want: int = 2,
        turns: int | None = None,
    ) -> list[Lease]:
        """Settle leases, claim new ones and log a handler call for each claimed message."""
        options = {"visibility_ms": int(seconds * 1000), "batch": batch, "number": number}
        call = calls.worker.fetch(self.prefix, name, settlements, want, turns=turns, **options)
        leases = self.transport.perform(call).leases
        self.leases += leases
        for lease in leases:
            for message in (lease, *lease.rest):
                fields = {"id": message.id, "group": lease.group, "queue": self.queue}
                self.recorder.write("handle", phase="invoke", token=lease.token, **fields)
        return leases

    def _any_active(self, leases: list[Lease]) -> bool:
        keys = [f"{self.prefix}:lock:".encode() + lease.key for lease in leases]
        tokens = [b"%d" % lease.token for lease in leases]
        return any(token in tokens for token in self.redis.mget(keys)) if keys else False

    def operate(self, seed: int) -> None:
        """Perform operator actions: skip, pause, resume, release and redrive."""
        rng = random.Random(seed)
        for _ in range(60):
            group = rng.choice(GROUPS)
            entries = [entry.decode() for entry, _ in self.redis.xrange(f"{self.prefix}:dead")]
            if head := self.redis.lindex(f"{self.prefix}:q:{group}", 0):
                self.transport.perform(
                    calls.dead_letters.skip(self.prefix, group, history.get_message_id(head))
                )
            for build in rng.choices(
                (calls.operations.pause, calls.operations.resume, calls.operations.release),
                (1, 3, 1),
            ):
                args = (group, "why") if build is calls.operations.pause else (group,)
                self.transport.perform(build(self.prefix, *args))
            if entries:
                to_tail = rng.random() < 0.3
                self.transport.perform(
                    calls.dead_letters.redrive(self.prefix, entries[-3:], to_tail=to_tail)
                )

    def drain(self) -> Verdict:
        """Acknowledge the remaining messages and check the history."""
        for group in GROUPS:
            self.transport.perform(calls.operations.resume(self.prefix, group))
        while self.redis.exists(f"{self.prefix}:scheduled", f"{self.prefix}:prio"):
            for group in GROUPS:
                self.transport.perform(calls.operations.release(self.prefix, group))
            leases = self.turn("last", [], LONG_SECONDS, want=50)
            self.turn("last", [*map(Settlement.ack, leases)], LONG_SECONDS, want=0)
        return check(
            {self.prefix: history.read(self.redis, self.prefix)},
            read_records(self.folder),
            {self.prefix: history.read_state(self.redis, self.prefix)},
            Limits(drained=True),
        )

    def check_altered(self, **changes: Any) -> str:
        """Return the findings for the history so far, with changes to its last operation."""
        *earlier, last = history.read(self.redis, self.prefix)
        checker = OperationChecker(Findings(self.prefix))
        for operation in (*earlier, replace(last, **changes)):
            checker.replay(operation)
        return "\n".join(checker.findings.lines())

    def read_last(self) -> history.Operation:
        return history.read(self.redis, self.prefix)[-1]

    def send_to(self, *groups: str) -> None:
        self.send([Envelope(new_id(), group, 0, b"body") for group in groups])

    def claim(self, *settlements: Settlement, **options: Any) -> list[Lease]:
        return self.turn("worker", list(settlements), LONG_SECONDS, **options)


def _random_settlement(rng: random.Random, lease: Lease) -> Settlement:
    result = TaskSuccess(lease, b"value", 60_000) if rng.random() < 0.3 else None
    return _random_outcome(rng, lease)._replace(unused=rng.randrange(2), result=result)


def _random_outcome(rng: random.Random, lease: Lease) -> Settlement:
    done = rng.randrange(1 + len(lease.rest))
    others = (
        Settlement.retry(lease, 0, "boom", done=done),
        Settlement.retry(lease, 0, "boom", done=done)._replace(note="slow"),
        Settlement.retry(lease, 0, "boom", done=done)._replace(note="outage slow"),
        Settlement.crash(lease, 0, "boom", done=done),
        Settlement.dead(lease, "why", "boom", done=done),
        Settlement.release(lease, done=done),
        Settlement.split(lease, done=done),
        Settlement.unclaim(lease, b"%d" % lease.published_ms),
    )
    return Settlement.ack(lease, 1 + done) if rng.random() < 0.6 else rng.choice(others)


@pytest.fixture
def run(redis_client: redis.Redis, queue_prefix: str, tmp_path: Path) -> Iterator[Run]:
    """A run on an empty shard with script tracing enabled."""
    with tracing():
        run = Run(redis_client, queue_prefix, tmp_path)
        yield run
        run.transport.close()


@pytest.mark.long
def test_concurrent_clients_cause_no_violations(run: Run):
    actors = (run.publish, run.publish, run.work, run.work, run.work, run.operate)
    with ThreadPoolExecutor(len(actors)) as threads:
        for future in [threads.submit(actor, seed) for seed, actor in enumerate(actors)]:
            future.result()
    verdict = run.drain()
    assert verdict.findings == ()
    assert verdict.published == verdict.confirmed > 100
    assert min(verdict.delivered, verdict.redelivered, verdict.stale_settles) > 0


def test_redrive_to_the_tail_may_promote_a_message(run: Run):
    skipped, later = (Envelope(new_id(), "a", 0, b"body") for _ in range(2))
    delayed = Envelope(new_id(), "a", 0, b"body", EnvelopeOptions(due="+3600000"))
    run.send([skipped, delayed])
    run.transport.perform(calls.dead_letters.skip(run.prefix, "a", skipped.id))
    [(entry, _fields)] = run.redis.xrange(f"{run.prefix}:dead")
    run.redis.zadd(f"{run.prefix}:scheduled", {delayed.id: 1}, xx=True)  # It is now due.

    run.transport.perform(calls.dead_letters.redrive(run.prefix, [entry.decode()], to_tail=True))
    run.send([later])

    assert run.drain().findings == ()
    assert [lease.id for lease in run.leases] == [delayed.id, skipped.id, later.id]


def test_late_settlement_is_valid_only_if_the_server_still_had_the_lock(run: Run):
    run.send_to("a", "b")
    run.claim(*map(Settlement.ack, run.claim()), want=0)
    late_us = run.read_last().at_us + int(2 * LONG_SECONDS * 1e6)

    assert run.check_altered(at_us=late_us) == ""
    assert "no lease holds it" in run.check_altered(at_us=late_us, locks=())
    assert "no lease holds it" in run.check_altered(
        at_us=late_us, locks=((b"a", b"1"), (b"b", b"1"))
    )


def test_expired_lock_is_not_recorded(run: Run):
    run.send_to("a")
    [lease] = run.claim()
    run.redis.pexpire(f"{run.prefix}:lock:a", 0)

    run.claim(Settlement.ack(lease), want=0)

    assert run.read_last().locks == ()


def test_turns_are_checked(run: Run):
    run.send_to("a", "b")
    slow, quick = (Settlement.retry(lease, 0, "boom") for lease in run.claim())
    run.claim(slow._replace(note="outage slow"), quick, want=0)
    run.claim(turns=1)
    last = run.read_last()
    statuses, rows, *others = last.reply

    def check_failures(failures: bytes) -> str:
        altered = [[*row[:3], failures, *row[4:]] for row in rows]
        return run.check_altered(reply=[statuses, altered, *others])

    assert run.check_altered() == ""
    assert "without a turn" in check_failures(b"1 1")
    assert "without a slow failure" in check_failures(b"1 1 0 0 0 1")
    assert "longer than it has failed" in check_failures(b"1 1 0 0 0 86400000")
    assert "but reported 0" in run.check_altered(reply=last.reply[:-1])
    assert "but offered 0" in run.check_altered(args=(*last.args[:-1], b"0"))
    assert "doesn't expect them" in run.check_altered(args=(*last.args[:-1], b"all"))


def test_only_parking_raises_the_command_limit(run: Run):
    run.send_to(*map(str, range(100)))
    retries = [Settlement.retry(lease, 3600, "boom") for lease in run.claim(want=100)]
    run.claim(*(retry._replace(note="slow") for retry in retries), want=0)
    run.redis.zadd(f"{run.prefix}:ready:0", {str(group): 1 for group in range(100)})  # All are due.

    assert run.claim(want=1, turns=0) == []
    assert run.check_altered() == ""
    assert "I9" in run.check_altered(effects=())
    assert "I9" in run.check_altered(effects=run.read_last().effects * 100, commands=100_000)


def test_rejected_redrives_are_checked(run: Run):
    run.send_to("a", "a")
    run.claim(Settlement.dead_group(*run.claim(), "why", "boom"))
    run.claim()
    failed, follower = (entry for entry, _ in run.redis.xrange(f"{run.prefix}:dead"))

    def redrive(entry: bytes, last_seen: bytes, *, to_tail: bool = False) -> None:
        options = {"last_seen": last_seen.decode(), "to_tail": to_tail}
        run.transport.perform(calls.dead_letters.redrive(run.prefix, [entry.decode()], **options))

    with pytest.raises(UnseenDeadLetters):
        redrive(failed, failed)
    assert "despite unseen" in run.check_altered(reply=[0])
    assert "overtakes no" in run.check_altered(reply=[b"overtaking", [follower]])
    redrive(failed, follower, to_tail=True)
    assert "but removed 1" in run.check_altered(reply=[b"unseen"])
    with pytest.raises(OvertakingEntries):
        redrive(follower, follower)
    assert "without unseen" in run.check_altered(reply=[b"unseen"])
    redrive(follower, b"")
    assert "ahead of failed" in run.check_altered(args=(b"front", follower, b"1", follower))
    assert run.drain().findings == ()


@pytest.mark.parametrize("is_leased", [False, True])
@pytest.mark.parametrize("keeps_leased", [False, True])
def test_purge_to_cutoff_and_its_pause_are_checked(run: Run, is_leased, keeps_leased):
    run.send_to("a", "a")
    leases = run.claim(Settlement.retry(*run.claim(), 0, "boom"), want=int(is_leased))
    explain = calls.inspection.explain(run.prefix, "a", decode_explanation)
    cutoff = run.transport.perform(explain).cutoff
    run.send_to("a")
    kept_ids = set() if keeps_leased else None
    purge = calls.operations.purge_to_cutoff(run.prefix, "a", cutoff, kept_ids=kept_ids)

    run.transport.perform(purge)
    assert "removed message" in run.check_altered(reply=[0])
    assert "still queued" in run.check_altered(effects=())
    run.transport.perform(purge)
    assert bool(run.claim(*map(Settlement.ack, leases))) != keeps_leased
    assert run.check_altered() == ""
    if keeps_leased:
        run.redis.delete(f"{run.prefix}:paused")
        run.redis.zadd(f"{run.prefix}:ready:0", {"a": 1})
        run.claim()
        assert "leased while paused" in run.check_altered()


def test_externally_deleted_message_is_reported_lost(run: Run):
    run.publish(1)
    group = next(group for group in GROUPS if run.redis.exists(f"{run.prefix}:q:{group}"))
    lost = history.get_message_id(run.redis.lpop(f"{run.prefix}:q:{group}"))
    verdict = run.drain()
    assert verdict.lost
    assert any(lost in finding for finding in verdict.findings)
