"""Randomised tests that compare concurrent groups against a reference model."""

from __future__ import annotations

import random

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import SLOT_SEPARATOR, Envelope, EnvelopeOptions, Lease, split_slot
from groupqueue.core.operations.integrity import audit_queue
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.exceptions import StaleLease
from tests.transport.concurrency_model import Group, Model, key
from tests.transport.envelopes import KeyDump, audit, leftover_keys
from tests.transport.shards import Shard

VISIBILITY_SECONDS = 300
# Shorter leases are expired immediately so that they cannot expire during a check.
MIN_LEASE_MS = 20_000
GROUPS = ("wide", "mixed", "Gruppe für sich", "plain")
WEIGHTS = {
    "publish": 12,
    "turn": 40,
    "claim": 5,
    "settle_one": 6,
    "expire_lease": 6,
    "recover": 2,
    "pause": 2,
    "resume": 5,
    "skip": 4,
    "redrive": 4,
    "wait": 8,
}
"""Relative frequency of each operation. The default is 1."""
WORKERS = ("worker-1", "worker-2", "worker-3")


# Returns the locks that have expired or are about to.
ADVANCE_TIME = f"""
local ms, ended = tonumber(ARGV[1]), {{}}
for _, name in ipairs({{ "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" }}) do
  local key = KEYS[1] .. ":" .. name
  for _, member in ipairs(redis.call("ZRANGE", key, "-inf", "(inf", "BYSCORE")) do
    redis.call("ZINCRBY", key, -ms, member)
  end
end
for _, key in ipairs(redis.call("KEYS", KEYS[1] .. ":tat:*")) do
  local moved = string.gsub(redis.call("GET", key), "%d+", function(us)
    return string.format("%.0f", us - ms * 1000)
  end)
  redis.call("SET", key, moved, "KEEPTTL")
end
for _, key in ipairs(redis.call("KEYS", KEYS[1] .. ":lock:*")) do
  local left_ms = redis.call("PTTL", key) - ms
  if left_ms <= {MIN_LEASE_MS} then
    ended[#ended + 1] = key
  else
    redis.call("PEXPIRE", key, left_ms)
  end
end
return ended"""


class Simulation:
    """Applies random operations to both a shard and the model."""

    def __init__(self, shard: Shard, seed: int) -> None:
        self.shard, self.random, self.model = shard, random.Random(seed), Model()
        self.history: list[str] = []
        self.worker_leases: dict[str, list[Lease]] = {worker: [] for worker in WORKERS}
        """The leases issued to each worker, including any that it has since lost."""
        self.operations = [name[3:] for name in dir(self) if name.startswith("do_")]

    async def step(self) -> None:
        weights = [WEIGHTS.get(name, 1) for name in self.operations]
        [name] = self.random.choices(self.operations, weights)
        self.history.append(name)
        await getattr(self, f"do_{name}")()
        self.check()

    # Operations ---------------------------------------------------------------------------

    async def do_publish(self) -> None:
        envelopes = [self.envelope() for _ in range(self.random.choice((1, 1, 2, 5)))]
        self.log(*((sent.group, sent.options) for sent in envelopes))
        now_ms, before = self.shard.now_ms(), self.scheduled_ids()
        await self.shard.transport.publish_envelopes(envelopes)
        self.model.promote(self.promoted_since(before))  # Due messages come first.
        self.model.publish(envelopes, now_ms)

    def envelope(self) -> Envelope:
        group = self.random.choice(GROUPS)
        options = EnvelopeOptions()
        if group != "plain" and self.random.random() < (0.8 if group == "wide" else 0.3):
            options = options._replace(width=self.random.choice((1, 2, 2, 3, 4)))
        roll = self.random.random()
        if roll < 0.1:
            options = options._replace(expires_ms=1)
        elif roll < 0.3:
            options = options._replace(due="+900000", hold=roll > 0.2)
        return Envelope(
            new_id(), group, self.random.randrange(5), b"x", options if any(options) else None
        )

    async def do_turn(self) -> None:
        worker = self.random.choice(WORKERS)
        await self.turn(
            worker, self.choose_settlements(worker), self.random.choice((0, 1, 1, 3, 8))
        )

    async def turn(self, worker: str, settlements: list[Settlement], want: int) -> FetchResult:
        rates = Rates(group=Rate(5_000_000, 2)) if self.random.random() < 0.1 else Rates()
        batch = self.random.choice((1, 1, 3))
        self.log(worker, [(s.outcome, *key(s.lease)) for s in settlements], want, batch, rates)
        before = self.scheduled_ids()
        result = await self.shard.transport.fetch(
            worker, settlements, want, visibility=VISIBILITY_SECONDS, batch=batch, rates=rates
        )
        self.worker_leases[worker] += result.leases
        self.log(result)
        self.model.turn(settlements, result, self.promoted_since(before))
        return result

    def choose_settlements(self, worker: str) -> list[Settlement]:
        held = self.worker_leases[worker]
        chosen = self.random.sample(held, self.random.randint(0, len(held)))
        self.worker_leases[worker] = [lease for lease in held if lease not in chosen]
        seen, settlements = set(), []
        for lease in chosen:
            if key(lease) in seen:  # Each group can be settled only once per call.
                self.worker_leases[worker].append(lease)
            else:
                seen.add(key(lease))
                settlements.append(self.settlement(lease))
        return settlements

    def settlement(self, lease: Lease) -> Settlement:
        done = self.random.randint(0, len(lease.rest))
        return self.random.choice(
            (
                lambda: Settlement.ack(lease, done + 1),
                lambda: Settlement.ack(lease, done + 1),
                lambda: Settlement.ack(lease, done + 1),
                lambda: Settlement.retry(lease, 0, "boom", done=done),
                lambda: Settlement.retry(lease, 30, "boom", done=done),
                lambda: Settlement.retry(lease, 300, "boom", done=done),
                lambda: Settlement.release(lease, self.random.choice((0, 100)), done=done),
                lambda: Settlement.dead(lease, "why", "boom", done=done),
                lambda: Settlement.halt(lease, "why", "boom", done=done),
                lambda: Settlement.dead_group(lease, "why", done=done),
            )
        )()

    async def do_claim(self) -> None:
        worker, before = self.random.choice(WORKERS), self.scheduled_ids()
        listed = self.stored()
        lease = await self.shard.transport.claim(worker, VISIBILITY_SECONDS)
        leases = [lease] if lease else []
        self.worker_leases[worker] += leases
        self.log(lease)
        self.model.promote(self.promoted_since(before))
        # The claim script does not report the messages that it removed.
        expired = [
            calls.worker.RemovedMessage(split(group)[0], i)
            for i, group in listed.items()
            if i not in self.stored() and not self.was_dead_lettered(i)
        ]
        dead_lettered = [
            calls.worker.RemovedMessage(split(group)[0], i)
            for i, group in listed.items()
            if self.was_dead_lettered(i)
        ]
        self.model.claim(FetchResult([], leases, 0, expired, dead_lettered))

    def was_dead_lettered(self, identifier: str) -> bool:
        return identifier in {element[:32].decode() for _, element in self.dead_letters()} - {
            message.id for message in self.model.dead
        }

    async def do_settle_one(self) -> None:
        worker = self.random.choice(WORKERS)
        if not self.worker_leases[worker]:
            return
        lease = self.worker_leases[worker].pop(
            self.random.randrange(len(self.worker_leases[worker]))
        )
        if self.random.random() < 0.5:
            settlement, call = (
                Settlement.ack(lease, 1 + len(lease.rest)),
                calls.worker.ack(self.shard.prefix, lease),
            )
        else:
            settlement = Settlement.retry(lease, 5)
            call = calls.worker.nack(self.shard.prefix, lease, delay_ms=5000)
        self.log(settlement)
        before = self.scheduled_ids()
        try:
            await self.shard.transport.perform(call)
            status = "ok"
        except StaleLease as stale:
            status = stale.code
        self.model.settle(settlement, status)
        self.model.promote(self.promoted_since(before))

    async def do_expire_lease(self) -> None:
        if self.model.leases:
            self.expire_lease(self.random.choice(list(self.model.leases.values())))

    def expire_lease(self, lease: Lease) -> None:
        self.log(key(lease))
        name, shard = lease.key, self.shard
        shard.redis.delete(self.lock(lease))
        for tier in range(5):
            score = shard.redis.zscore(shard.keys.ready(tier), name)
            if score is not None and score != float("inf"):
                shard.redis.zadd(shard.keys.ready(tier), {name: shard.now_ms() - 1})
        self.model.expire_lease(lease)

    async def do_renew(self) -> None:
        leases = self.worker_leases[self.random.choice(WORKERS)]
        if leases:
            lost = await self.shard.transport.renew(leases, VISIBILITY_SECONDS)
            assert lost == [lease for lease in leases if self.model.leases.get(key(lease)) != lease]

    async def do_recover(self) -> None:
        worker = self.random.choice(WORKERS)
        valid = [
            lease
            for lease in self.worker_leases[worker]
            if self.model.leases.get(key(lease)) == lease
        ]
        if not valid:
            return
        after = self.random.choice(valid).token
        released = [lease for lease in valid if lease.token > after]
        self.log(worker, [key(lease) for lease in released])
        assert await self.shard.transport.recover(worker, after) == len(released)
        for lease in released:
            self.model.release(lease)

    async def do_pause(self) -> None:
        group = self.group()
        was_held = group.paused or "" in group.halted
        call = calls.operations.pause(self.shard.prefix, group.name, "why")
        assert await self.shard.transport.perform(call) is not was_held
        group.paused = group.paused or not was_held

    async def do_resume(self) -> None:
        await self.resume(self.group())

    async def resume(self, group: Group) -> None:
        self.log(group.name)
        is_held = group.paused or bool(group.halted)
        call = calls.operations.resume(self.shard.prefix, group.name)
        assert await self.shard.transport.perform(call) is is_held
        self.model.resume(group)

    async def do_skip(self) -> None:
        group = self.group()
        ids = [message.id for message in (*group.queued[:2], *group.started.values())]
        if ids:
            chosen = self.random.choice(ids)
            self.log(group.name, chosen)
            status = await self.shard.transport.perform(
                calls.dead_letters.skip(self.shard.prefix, group.name, chosen)
            )
            self.model.skip(group, chosen, status)

    async def do_release(self) -> None:
        group = self.group()
        held = [lease for lease in self.model.leases.values() if lease.group == group.name]
        chosen = self.random.choice([None, *held])
        ended = held if chosen is None else [chosen]
        token = chosen and chosen.token
        call = calls.operations.release(self.shard.prefix, group.name, token)
        assert await self.shard.transport.perform(call) is bool(ended)
        for lease in ended:
            self.model.release(lease)

    async def do_purge(self) -> None:
        group = self.group()
        self.log(group.name)
        purged = await self.shard.transport.perform(
            calls.operations.purge(self.shard.prefix, [group.name])
        )
        assert purged.messages == self.model.purge(group)

    async def do_set_tier(self) -> None:
        group, tier = self.group(), self.random.randrange(5)
        call = calls.operations.set_tier(self.shard.prefix, group.name, tier)
        assert (await self.shard.transport.perform(call)).is_known is not group.is_empty
        group.tier = tier

    async def do_redrive(self) -> None:
        dead = {message.id: message.group for message in self.model.dead}
        # Redriving into a leased batch is covered by test_batches.py.
        dead_letters = [
            (entry, element)
            for entry, element in self.dead_letters()
            if not self.shard.redis.exists(self.shard.named(f"batch:{dead[element[:32].decode()]}"))
        ]
        chosen = self.random.sample(dead_letters, min(len(dead_letters), self.random.randint(1, 4)))
        chosen.sort(key=dead_letters.index)
        if not chosen:
            return
        to_tail = self.random.random() < 0.3
        self.log(chosen, to_tail)
        call = calls.dead_letters.redrive(
            self.shard.prefix, [entry for entry, _ in chosen], to_tail=to_tail
        )
        assert await self.shard.transport.perform(call) == len(chosen)
        self.model.redrive([element[:32].decode() for _, element in chosen], to_tail=to_tail)

    async def do_cancel(self) -> None:
        messages = [*self.model.scheduled.values(), *self.model.held.values()]
        ids = [
            message.id for message in messages if abs(message.due_ms - self.shard.now_ms()) > 1000
        ]
        if ids:
            chosen = self.random.choice(ids)
            self.log(chosen)
            status = await self.shard.transport.perform(
                calls.scheduling.cancel(self.shard.prefix, chosen)
            )
            self.model.cancel(chosen, status, self.shard.now_ms())

    async def do_rate(self) -> None:
        rate = self.random.choice(("", "", "none", "10000000 1"))
        await self.shard.transport.perform(
            calls.operations.rate(self.shard.prefix, self.group().name, rate)
        )

    async def do_wait(self) -> None:
        self.advance_time(self.random.choice((1_000, 10_000, 40_000, 400_000)))

    def advance_time(self, milliseconds: int) -> None:
        """Simulate elapsed time by moving all deadlines earlier."""
        self.log(milliseconds)
        for message in (*self.model.scheduled.values(), *self.model.held.values()):
            message.due_ms -= milliseconds
        ended = self.shard.redis.eval(ADVANCE_TIME, 1, self.shard.prefix, milliseconds)
        for lease in list(self.model.leases.values()):
            if self.lock(lease) in ended:
                self.expire_lease(lease)

    # Invariants ---------------------------------------------------------------------------

    def check(self) -> None:
        dump, model = KeyDump(self.shard), self.model
        audit(self.shard, dump)
        lists = {
            name: [element[:32].decode() for element in elements]
            for name, elements in dump.named("q:").items()
        }
        tokens = {b"%d" % lease.token for lease in model.leases.values()}
        assert set(dump.named("lock:").values()) == tokens
        widths = {name.decode(): int(width) for name, width in dump.read("wide").items()}
        assert widths == {g.name: g.width for g in model.groups.values() if g.width}
        for group in model.groups.values():
            assert lists.pop(group.name.encode(), []) == [message.id for message in group.queued]
            for identifier in group.started:
                assert lists.pop(group.name.encode() + SLOT_SEPARATOR + identifier.encode()) == [
                    identifier
                ]
            slots = {split(n)[1]: s for n, s in dump.read(f"places:{group.name}").items()}
            assert set(slots) == set(group.started)
            in_flight = {identifier for identifier, score in slots.items() if score == 1}
            if group.paused:  # An expired lease loses its slot at the next claim.
                group.in_flight &= in_flight | {i for _, i in model.leases}
            assert in_flight == group.in_flight
            self.check_progress(dump, group, {i for i, score in slots.items() if score == 2})
        assert lists == {}
        assert {element[:32].decode() for _, element in self.dead_letters()} == {
            message.id for message in model.dead
        }
        assert {i.decode() for i in dump.read("scheduled")} == {*model.scheduled, *model.held}
        kept = sum(len(g.queued) + len(g.started) for g in model.groups.values())
        assert model.published == kept + len(model.scheduled) + len(model.dead) + model.ended

    def check_progress(self, dump: KeyDump, group: Group, awaiting_slot: set[str]) -> None:
        """Check that an eligible message will be claimed soon if the group has a free slot."""
        free, name = group.width - len(group.in_flight), group.name.encode()
        if free <= 0 or group.paused or name in dump.named("tat:"):
            return
        due_times = {k: v for tier in range(5) for k, v in dump.read(f"ready:{tier}").items()}
        soon = self.shard.now_ms() + 11_000  # Allow for a rate limit delay.
        due_soon = [
            message
            for message in group.started.values()
            if message.id not in group.in_flight
            and message.id not in awaiting_slot
            and due_times[name + SLOT_SEPARATOR + message.id.encode()] <= soon
        ]
        listed = bool(group.queued) and (group.name, "") not in self.model.leases
        listed = listed and group.queued[0].id not in self.model.held and "" not in group.halted
        listed = listed and not group.queued[0].is_parked
        is_due_soon = bool(group.queued) and due_times[name] <= soon
        assert not awaiting_slot or is_due_soon or len(due_soon) >= min(free, len(awaiting_slot)), (
            "subgroup is stuck"
        )
        assert not listed or is_due_soon or len(due_soon) >= free, "free slot is unused"

    async def drain(self) -> None:
        """Resume all groups and process every remaining message."""
        for name in GROUPS:
            for group in (*self.model.groups.values(),):
                await self.resume(group)
            await self.shard.transport.perform(calls.operations.rate(self.shard.prefix, name, ""))
        self.worker_leases = {worker: [] for worker in WORKERS}
        for _ in range(300):
            self.advance_time(61_000)
            result = await self.turn("worker-1", [], 20)
            await self.turn("worker-1", [ack_all(lease) for lease in result.leases], 0)
            self.check()
            if all(g.is_empty for g in self.model.groups.values()) and not self.scheduled_ids():
                return
        raise AssertionError(f"{self.model.groups} did not drain")

    def check_cleanup(self) -> None:
        remaining = {
            name
            for name in leftover_keys(self.shard)
            if self.shard.redis.pttl(self.shard.named(name)) == -1
        }
        assert remaining <= {"dead"}, remaining

    # Helpers ------------------------------------------------------------------------------

    def lock(self, lease: Lease) -> bytes:
        return self.shard.keys.lock("").encode() + lease.key

    def log(self, *values: object) -> None:
        self.history.append(f"    {values}")

    def group(self) -> Group:
        return self.model.groups.setdefault(name := self.random.choice(GROUPS), Group(name))

    def lists(self) -> dict[bytes, list[str]]:
        prefix = self.shard.keys.fifo("").encode()
        return {
            name.removeprefix(prefix): [
                e[:32].decode() for e in self.shard.redis.lrange(name, 0, -1)
            ]
            for name in self.shard.redis.keys(self.shard.keys.fifo("*"))
        }

    def stored(self) -> dict[str, bytes]:
        return {i: name for name, ids in self.lists().items() for i in ids}

    def dead_letters(self) -> list[tuple[str, bytes]]:
        entries = self.shard.redis.xrange(self.shard.named("dead"))
        return [(entry.decode(), dead_letter[b"element"]) for entry, dead_letter in entries]

    def scheduled_ids(self) -> list[str]:
        return [i.decode() for i in self.shard.redis.zrange(self.shard.named("scheduled"), 0, -1)]

    def promoted_since(self, before: list[str]) -> list[str]:
        now = self.scheduled_ids()
        return [identifier for identifier in before if identifier not in now]


def split(name: bytes) -> tuple[str, str]:
    """Split a subgroup name into its parent's name and its message id."""
    group, identifier = split_slot(name)
    return group.decode(), identifier.decode()


def ack_all(lease: Lease) -> Settlement:
    """Return a settlement that acknowledges every message in the lease."""
    return Settlement.ack(lease, 1 + len(lease.rest))


@pytest.mark.parametrize(
    ("seed", "steps"),
    [(0, 200), *(pytest.param(seed, 400, marks=pytest.mark.long) for seed in (1, 2))],
)
@pytest.mark.failure_mode(row=13)
async def test_random_operations_match_model(real_shard: Shard, seed: int, steps: int):
    simulation = Simulation(real_shard, seed)

    try:
        for number in range(steps):
            await simulation.step()
            if number % 10 == 0:
                report = await real_shard.follow(audit_queue(real_shard.prefix, limit=1000))
                assert report.faults == ()
        await simulation.drain()
    except BaseException as error:
        error.add_note("\n".join(simulation.history[-40:]))
        raise

    simulation.check_cleanup()
