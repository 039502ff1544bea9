"""Is what really happens, with many threads at work on one queue, found to be in order?"""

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
from groupqueue.transport.redis import RedisTransport
from proof import history
from proof.checker import Limits, Verdict, check
from proof.event_log import Recorder, read_records
from proof.script_tracing import stamped
from tests.servers import wait_until

GROUPS = ("a", "b", "c", "wide")
LONG_SECONDS, BRIEF_SECONDS = 60.0, 0.02


class Run:
    """One shard, and what the threads that work on it write down."""

    def __init__(self, client: redis.Redis, prefix: str, folder: Path) -> None:
        self.redis, self.folder = client, folder
        self.transport = RedisTransport(client, prefix)
        self.prefix, self.queue = prefix, prefix.partition("{")[2].rpartition(":")[0]
        self.recorder = Recorder(folder / "run.jsonl")
        self.leases: list[Lease] = []
        """All that were given: old ones are settled again."""

    def publish(self, seed: int) -> None:
        """Publish messages of all kinds."""
        chance = random.Random(seed)
        for _ in range(60):
            envelopes = [self._envelope(chance) for _ in range(chance.randint(1, 3))]
            for phase in ("invoke", "ok"):
                for one in envelopes:
                    told = {"id": one.id, "group": one.group, "queue": self.queue}
                    self.recorder.write("publish", phase=phase, **told)  # type: ignore[arg-type]
                if phase == "invoke":
                    self.transport.publish_envelopes(envelopes)

    def _envelope(self, chance: random.Random) -> Envelope:
        group, kind = chance.choice(GROUPS), chance.random()
        options = EnvelopeOptions(width=2) if group == "wide" else None
        if kind < 0.1:
            options = EnvelopeOptions(due=chance.choice(("+1", "+20")), hold=chance.random() < 0.5)
        elif kind < 0.2:
            options = EnvelopeOptions(expires_ms=chance.choice((1, 60_000)))
        elif kind < 0.25:
            options = EnvelopeOptions(dedup_key="key", dedup_ms=60_000, digest="same")
        return Envelope(new_id(), group, 0, b"body", options)

    def work(self, seed: int) -> None:
        """Claim, handle and settle in all ways; some leases run out first."""
        chance, name, ends = random.Random(seed), f"worker-{seed}", list[Settlement]()
        for number in range(1, 90):
            seconds = chance.choice((BRIEF_SECONDS, LONG_SECONDS, LONG_SECONDS))
            leases = self.turn(name, ends, seconds, batch=chance.choice((1, 3)), number=number)
            if seconds == BRIEF_SECONDS and chance.random() < 0.5:
                wait_until(lambda leases=leases: not self._hold(leases), "the leases' end")
            ends = [_end(chance, lease) for lease in leases if chance.random() < 0.9]
            if chance.random() < 0.2 and self.leases:
                old = chance.choice(self.leases)
                ends.append(_end(chance, old))
                self.transport.renew([old], BRIEF_SECONDS)
            if chance.random() < 0.1:
                self.transport.recover(name, max((lease.token for lease in leases), default=0))
        self.turn(name, ends, LONG_SECONDS, want=0)

    def turn(
        self,
        name: str,
        ends: list[Settlement],
        seconds: float,
        *,
        batch: int = 1,
        number: int = 0,
        want: int = 2,
    ) -> list[Lease]:
        """Settle and claim, and write down that the messages are handled."""
        options = {"visibility": seconds, "batch": batch, "number": number}
        leases = self.transport.turn(name, ends, want, **options).leases
        self.leases += leases
        for lease in leases:
            for message in (lease, *lease.rest):
                told = {"id": message.id, "group": lease.group, "queue": self.queue}
                self.recorder.write("handle", phase="invoke", token=lease.token, **told)
        return leases

    def _hold(self, leases: list[Lease]) -> bool:
        keys = [f"{self.prefix}:lock:".encode() + lease.key for lease in leases]
        tokens = [b"%d" % lease.token for lease in leases]
        return any(found in tokens for found in self.redis.mget(keys)) if keys else False

    def operate(self, seed: int) -> None:
        """Skip, pause, resume, release and redrive."""
        chance = random.Random(seed)
        for _ in range(60):
            group = chance.choice(GROUPS)
            letters = [entry.decode() for entry, _ in self.redis.xrange(f"{self.prefix}:dead")]
            if head := self.redis.lindex(f"{self.prefix}:q:{group}", 0):
                self.transport.perform(calls.skip(self.prefix, group, history.id_of(head)))
            for build in chance.choices((calls.pause, calls.resume, calls.release), (1, 3, 1)):
                named = (group, "why") if build is calls.pause else (group,)
                self.transport.perform(build(self.prefix, *named))
            if letters:
                to_tail = chance.random() < 0.3
                self.transport.perform(calls.redrive(self.prefix, letters[-3:], to_tail=to_tail))

    def drain(self) -> Verdict:
        """Handle what is left; return what the checker makes of it all."""
        for group in GROUPS:
            self.transport.perform(calls.resume(self.prefix, group))
        while self.redis.exists(f"{self.prefix}:scheduled", f"{self.prefix}:prio"):
            for group in GROUPS:
                self.transport.perform(calls.release(self.prefix, group))
            leases = self.turn("last", [], LONG_SECONDS, want=50)
            self.turn("last", [*map(Settlement.ack, leases)], LONG_SECONDS, want=0)
        return check(
            {self.prefix: history.read(self.redis, self.prefix)},
            read_records(self.folder),
            {self.prefix: history.read_state(self.redis, self.prefix)},
            Limits(drained=True),
        )


def _end(chance: random.Random, lease: Lease) -> Settlement:
    done = chance.randrange(1 + len(lease.rest))
    match chance.choice(("ack",) * 6 + ("retry", "retry", "dead", "release")):
        case "retry":
            return Settlement.retry(lease, 0, "boom", done=done)
        case "dead":
            return Settlement.dead(lease, "why", "boom", done=done)
        case "release":
            return Settlement.release(lease, done=done)
    return Settlement.ack(lease, 1 + done)


@pytest.fixture
def run(redis_client: redis.Redis, queue_prefix: str, tmp_path: Path) -> Iterator[Run]:
    """A run on an empty shard, whose scripts write down what they do."""
    with stamped():
        run = Run(redis_client, queue_prefix, tmp_path)
        yield run
        run.transport.close()


def test_threads_that_publish_work_and_operate_at_once_keep_the_promises(run: Run):
    acts = (run.publish, run.publish, run.work, run.work, run.work, run.operate)
    with ThreadPoolExecutor(len(acts)) as threads:
        for acting in [threads.submit(act, seed) for seed, act in enumerate(acts)]:
            acting.result()
    verdict = run.drain()
    assert verdict.findings == ()
    assert verdict.published == verdict.confirmed > 100
    assert min(verdict.delivered, verdict.redelivered, verdict.stale_settles) > 0


def test_a_message_that_is_taken_out_past_the_scripts_is_missed(run: Run):
    run.publish(1)
    group = next(group for group in GROUPS if run.redis.exists(f"{run.prefix}:q:{group}"))
    lost = history.id_of(run.redis.lpop(f"{run.prefix}:q:{group}"))
    verdict = run.drain()
    assert verdict.lost
    assert any(lost in finding for finding in verdict.findings)
