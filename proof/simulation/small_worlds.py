"""Search small worlds systematically, for the faults that need too many coincidences for a seed.

A small world is a short plan in `worlds/`. It's run once to list the calls of its actors. For each
of these calls, each kind of loss and each timing, one plan then suspends the actor at that call,
applies the loss, and lets the other actors finish.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

from proof.simulation import steps
from proof.simulation.saved_plans import WORLDS, read_plan
from proof.simulation.simulator import Simulator
from proof.simulation.steps import Plan, Step, Trap, format_step
from proof.simulation.world import Point

SUSPENDED_ROLES = ("sender", "worker", "renewer", "relay", "operator")
TAKEOVER = steps.Wait(7.5)
"""Long enough for another worker to take over a lease and the relay's turn."""
POLL = steps.Wait(1.2)
LOSSES: dict[str, Step] = {
    "flush": steps.Flush(),
    "short rollback": steps.Rollback(count=2),
    "long rollback": steps.Rollback(count=12),
    "split": steps.Split(count=5),
    "crash": steps.Crash(),
}


def list_worlds() -> dict[str, Path]:
    """Return the files of the small worlds, by name."""
    return {path.stem: path for path in sorted(WORLDS.glob("*.plan"))}


def list_plans(simulator: Simulator, names: Iterable[str]) -> list[tuple[str, Plan]]:
    """Return the label and plan of each run, in an order whose every part is a fair sample."""
    plans = []
    for name in names:
        world = read_plan(list_worlds()[name])
        for index, trap in find_traps(world, simulator.run(world).points):
            for variant, plan in vary(world, index, trap):
                plans.append((f"{name} step {index} {format_step(trap)} {variant}", plan))
    return sorted(plans, key=lambda item: hashlib.sha256(item[0].encode()).digest())


def find_traps(world: Plan, points: Iterable[Point]) -> Iterator[tuple[int, Trap]]:
    """Yield a trap for each call, with the index of the step before which to set it."""
    seen = Counter[tuple[int, str, str, str]]()
    for point in points:
        if not 0 <= point.step < len(world.steps) or point.role not in SUSPENDED_ROLES:
            continue
        for name in ("", *point.messages):
            seen[point.step, point.role, point.site, name] += 1
        # Naming a message keeps idle polls from shifting the occurrence.
        message = point.messages[-1] if point.messages else ""
        occurrence = seen[point.step, point.role, point.site, message]
        role = cast("steps.Role", point.role)
        yield point.step, Trap("point", role, point.site, message, occurrence)


def vary(world: Plan, index: int, trap: Trap) -> Iterator[tuple[str, Plan]]:
    """Yield a name and a plan for each thing that can happen while an actor is at a trap."""
    before, rest = world.steps[:index], world.steps[index:]
    release = steps.Release(trap.name)

    def build(following: Sequence[Step], effect: steps.Effect = "hold") -> Plan:
        start = (*before, replace(trap, effect=effect), steps.Reach(trap.name))
        return replace(world, steps=(*start, *following))

    for name, loss in LOSSES.items():
        yield f"{name} at once", build([loss, release, *rest])
        # A frozen worker also stops renewing its leases, so the others can finish its work.
        yield f"{name} first", build([loss, *rest, TAKEOVER, release, POLL], "freeze")
        yield f"{name} last", build([*rest, TAKEOVER, loss, release, POLL], "freeze")
    for effect in ("kill", "lose_reply"):
        yield effect, build(rest, effect)
    yield "late", build([*rest, release, POLL], "deliver_late")
