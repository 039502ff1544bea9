"""Run the checker on a real history produced by concurrent threads."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease
from groupqueue.core.settlements import TaskSuccess
from groupqueue.transport.redis import RedisTransport
from proof import history
from proof.checker import Limits, Verdict, check
from proof.event_log import Recorder, read_records
from proof.script_tracing import tracing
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
            leases = self.turn(name, settlements, seconds, batch=rng.choice((1, 3)), number=number)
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
    ) -> list[Lease]:
        """Settle leases, claim new ones and log a handler call for each claimed message."""
        options = {"visibility": seconds, "batch": batch, "number": number}
        leases = self.transport.fetch(name, settlements, want, **options).leases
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


def _random_settlement(rng: random.Random, lease: Lease) -> Settlement:
    result = TaskSuccess(lease, b"value", 60_000) if rng.random() < 0.3 else None
    return _random_outcome(rng, lease)._replace(unused=rng.randrange(2), result=result)


def _random_outcome(rng: random.Random, lease: Lease) -> Settlement:
    done = rng.randrange(1 + len(lease.rest))
    others = (
        Settlement.retry(lease, 0, "boom", done=done),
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


def test_externally_deleted_message_is_reported_lost(run: Run):
    run.publish(1)
    group = next(group for group in GROUPS if run.redis.exists(f"{run.prefix}:q:{group}"))
    lost = history.get_message_id(run.redis.lpop(f"{run.prefix}:q:{group}"))
    verdict = run.drain()
    assert verdict.lost
    assert any(lost in finding for finding in verdict.findings)
