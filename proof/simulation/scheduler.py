"""Run actors one at a time, in the order of a virtual clock."""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from greenlet import GreenletExit, getcurrent, greenlet

# Every event advances the clock, so times also give the order of events.
TICK_SECONDS = 1e-5
MAX_TURN_SECONDS = 0.02
"""How long an actor whose calls take no time can keep another actor waiting."""
MAX_TURNS = 12_000
"""Each call counts as a turn too. Ordinary runs take less than a third of this."""


class Livelock(Exception):
    """The actors keep running, but the plan doesn't end."""


class Process:
    """A group of actors that share variables, and are killed or frozen together."""

    def __init__(self, name: str, index: int = 0, *, is_auditor: bool = False) -> None:
        self.name = name
        self.index = index
        """Decides which primary the process uses in a split brain."""
        self.is_auditor = is_auditor
        """Whether it uses the shards' spare servers, and its calls aren't events of the run."""
        self.is_dead = False
        self.variables: list[Any] = []
        """See `seams.variables`."""
        self.last_id = 0
        self.claimed_at: dict[int, float] = {}
        """When each of a worker's leases was claimed, by fencing token."""


class Actor(greenlet):  # type: ignore[misc]
    """A thread of a simulated process."""

    def __init__(self, process: Process, role: str, name: str, rng: random.Random) -> None:
        super().__init__()
        self.process = process
        self.role = role
        self.name = name
        self.rng = rng
        self.variables: list[Any] = []
        """See `seams.variables`."""
        self.joiners: list[Actor] = []
        self.turn: int | None = None
        """The number of the actor's valid entry in the schedule."""
        self.read_at: dict[str, float] = {}
        """When the actor last wrote or read each message's row, by id."""
        self.on_redis_call: Callable[[], None] | None = None


class Scheduler:
    """Owns the clock and the actors of one run."""

    def __init__(
        self,
        seed: int,
        *,
        on_switch: Callable[[Actor], None],
        on_exit: Callable[[Actor, Exception | None], None],
    ) -> None:
        self.now = 0.0
        self.actors: list[Actor] = []
        self.is_over = False
        self._seed = seed
        self._on_switch = on_switch
        self._on_exit = on_exit
        self._main = getcurrent()
        self._schedule: list[tuple[float, int, Actor]] = []
        self._turns = itertools.count()
        self._turn_count = 0
        self._name_counts = Counter[str]()
        self._holds: dict[str, Callable[[Actor], bool]] = {}
        self._held: list[Actor] = []
        """The actors that would run if they weren't held."""

    def spawn(
        self, process: Process, role: str, function: Callable[[], object], name: str = ""
    ) -> Actor:
        """Start an actor."""
        name = f"{process.name}/{name or role}"
        self._name_counts[name] += 1
        # With its own generator, an actor's latencies don't depend on the other actors' calls.
        rng = random.Random(f"{self._seed} {name} {self._name_counts[name]}")
        actor = Actor(process, role, name, rng)
        actor.parent = self._main
        actor.run = lambda: self._run_actor(actor, function)
        self.actors.append(actor)
        self.wake(actor)
        return actor

    def run(self, last: Actor) -> None:
        """Run the actors until one of them has ended, and then unwind the others."""
        try:
            while not last.dead:
                self._turn_count += 1
                if self._turn_count > MAX_TURNS:
                    raise Livelock(f"the run hasn't ended after {MAX_TURNS} turns")
                actor = self._take_next()
                self._on_switch(actor)
                actor.switch()
        finally:
            self.is_over = True
            for actor in list(self.actors):
                self._on_switch(actor)
                actor.throw()

    @contextlib.contextmanager
    def impersonate(self, process: Process) -> Iterator[None]:
        """Run a block as a part of another process. The block takes no time, and mustn't wait."""
        actor = get_actor()
        own, began_at = actor.process, self.now
        actor.process = process
        self._on_switch(actor)
        try:
            yield
        finally:
            actor.process, self.now = own, began_at
            self._on_switch(actor)

    def tick(self) -> float:
        """Return a time that is later than that of all earlier events."""
        self.now += TICK_SECONDS
        return self.now

    def sleep(self, seconds: float | None) -> None:
        """Suspend the current actor until the time has passed, or until it's woken."""
        if not self.is_over:
            if seconds is not None and seconds < math.inf:
                self._add(get_actor(), self.now + max(seconds, 0))
            self._main.switch()
        if self.is_over:
            raise GreenletExit

    def spend(self, seconds: float) -> None:
        """Let a call take some time. Only switch to another actor if it's that actor's turn."""
        next_at = self._schedule[0][0] if self._schedule else math.inf
        must_switch = next_at <= self.now + (seconds or -MAX_TURN_SECONDS)
        if must_switch or self.is_over:
            self.sleep(seconds)
        else:
            self.now += seconds
            self._turn_count += 1

    def wait(
        self, waiters: list[Actor], is_ready: Callable[[], Any], seconds: float | None
    ) -> bool:
        """Wait until a condition is true, checking it after each `notify(waiters)`."""
        deadline = math.inf if seconds is None else self.now + seconds
        while not is_ready():
            if self.now >= deadline:
                return False
            actor = get_actor()
            waiters.append(actor)
            self.sleep(deadline - self.now)
            waiters.remove(actor)
        return True

    def notify(self, waiters: list[Actor]) -> None:
        """Wake the actors that are in `wait`."""
        for actor in waiters:
            self.wake(actor)

    def wake(self, actor: Actor) -> None:
        """End an actor's sleep."""
        self._add(actor, self.now)

    def hold(self, name: str, matches: Callable[[Actor], bool]) -> None:
        """Keep the matching actors from getting another turn."""
        self._holds[name] = matches

    def release(self, name: str) -> None:
        """End a hold, if it exists."""
        self._holds.pop(name, None)
        held, self._held = self._held, []
        for actor in held:
            if actor.turn is None:
                self.wake(actor)

    @property
    def hold_names(self) -> list[str]:
        """The holds that are in force."""
        return list(self._holds)

    def _add(self, actor: Actor, at: float) -> None:
        actor.turn = next(self._turns)
        heapq.heappush(self._schedule, (at, actor.turn, actor))

    def _take_next(self) -> Actor:
        while True:
            at, turn, actor = heapq.heappop(self._schedule)
            if turn != actor.turn or actor.process.is_dead:
                continue
            actor.turn = None
            if self._holds and any(matches(actor) for matches in self._holds.values()):
                if actor not in self._held:
                    self._held.append(actor)
                continue
            self.now = max(self.now, at) + TICK_SECONDS
            return actor

    def _run_actor(self, actor: Actor, function: Callable[[], object]) -> None:
        failure = None
        try:
            function()
        except Exception as error:
            failure = error
        if not self.is_over:
            actor.turn = None
            self.actors.remove(actor)
            self._on_exit(actor, failure)
            self.notify(actor.joiners)


def get_actor() -> Actor:
    """Return the actor that is running."""
    actor = getcurrent()
    assert isinstance(actor, Actor), "only an actor can wait or make calls"
    return actor
