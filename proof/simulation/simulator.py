"""Set up Django and the seams once, and then run any number of plans."""

from __future__ import annotations

import contextlib
import gc
import importlib
import logging
import pkgutil
import random
import signal
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import django
from django.conf import settings  # noqa: TID251 - the simulated project's own settings
from django.core.management import call_command
from django.db import connections

from groupqueue import registry
from proof.simulation import database
from proof.simulation.checker import Verdict, check
from proof.simulation.scheduler import Livelock, Process
from proof.simulation.servers import Servers, start_servers
from proof.simulation.steps import Plan, Setup
from proof.simulation.world import Point, World

QUEUE_SETTINGS = {
    "CONNECTION": "unix:///simulated",  # A call that bypasses the seams fails.
    "PRESET": "production",
    "VISIBILITY_TIMEOUT": 6,
    "MAX_ATTEMPTS": 2,
    "BACKOFF": (0.2, 0.5),
    "EVICT_RESULTS": False,  # It depends on the server's real memory.
}
PACKAGES = ("core", "database", "outbox", "publishing", "queues", "tasks", "worker.execution")
RUNS_PER_COLLECTION = 20
MAX_CPU_SECONDS = 30.0
"""For one run, which normally needs less than a second."""


class _EndlessLoop(BaseException):
    """An actor keeps running without a call. The product doesn't catch this kind of exception."""


@dataclass(frozen=True)
class Outcome:
    """The result of a run."""

    verdict: Verdict
    played: Plan
    """An equivalent plan that misses no points, and whose failovers each name a script."""
    missed: list[str]
    points: list[Point]
    counts: Counter[str]
    seconds: float
    """The run's virtual duration."""
    trace: list[str]


class Simulator:
    """Runs plans. A process can only ever create one, because the seams can't be removed."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        _set_up_project(servers)
        # These modules need Django's settings.
        from proof.simulation import director  # noqa: PLC0415
        from proof.simulation.seams import (  # noqa: PLC0415
            clock,
            errors,
            page_sizes,
            redis,
            threads,
            variables,
        )

        _import_product()
        redis.install(servers.redis)
        clock.install()
        errors.install()
        threads.install()
        self._director_class = director.Director
        self._page_sizes = page_sizes.PageSizes()
        self._variables = variables.Variables()
        self._run_count = 0
        signal.signal(signal.SIGVTALRM, _interrupt_loop)
        logging.getLogger().addHandler(_LogWatcher())
        # Otherwise, earlier runs would decide when a run's weak references are cleared.
        gc.collect()
        gc.freeze()
        gc.disable()

    def run(self, plan: Plan, *, is_traced: bool = False) -> Outcome:
        """Run a plan in a new world, and check its history."""
        world = World(plan, self._servers, self._variables.switch_to, is_traced=is_traced)
        World.current = world
        self._reset(world)
        director = self._director_class(world, plan)
        signal.setitimer(signal.ITIMER_VIRTUAL, MAX_CPU_SECONDS)
        try:
            world.scheduler.run(world.scheduler.spawn(Process("plan"), "director", director.run))
        except (Livelock, _EndlessLoop) as error:
            world.record_error(error)
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        world.database.disconnect(lambda _actor: True)
        _verify_effects(world)
        messages = world.history.messages.values()
        return Outcome(
            verdict=check(world.history),
            played=Plan(plan.setup, tuple(director.played)),
            missed=world.missed,
            points=world.points,
            counts=world.counts + Counter(messages=len(messages)),
            seconds=world.scheduler.now,
            trace=world.trace.format(messages) if world.trace else [],
        )

    @property
    def redis_log(self) -> Path:
        """The file to which scripts can log."""
        return self._servers.redis.log_path

    def _reset(self, world: World) -> None:
        self._run_count += 1
        if self._run_count % RUNS_PER_COLLECTION == 0:
            gc.collect()
        world.database.reset()
        self._servers.redis.call(0, 0, ["FLUSHALL"])
        random.seed(world.setup.seed)
        self._page_sizes.set(world.setup.page)
        settings.GROUPQUEUE = {"default": _get_queue_settings(world.setup)}


@contextlib.contextmanager
def start_simulator() -> Iterator[Simulator]:
    """Start the servers, and stop them at the end of the block."""
    with start_servers() as servers:
        yield Simulator(servers)


class _LogWatcher(logging.Handler):
    """Adds the product's log to the trace, and reports the bugs that it has caught."""

    def emit(self, record: logging.LogRecord) -> None:
        world = World.current
        if record.name == "django.db.backends.base":
            world.note(f"log: {record.getMessage()}")
            world.history.hook_failed_at.append(world.scheduler.now)
            world.record_if_bug(record.exc_info and record.exc_info[1])
        if world.scheduler.is_over or not record.name.startswith("groupqueue"):
            return
        if world.trace is not None:
            world.note(f"log: {record.getMessage().splitlines()[0]}")
        logged: list[Any] = [record.exc_info[1]] if record.exc_info else list(record.args or ())
        for error in logged:
            world.record_if_bug(error)


def _interrupt_loop(*_args: object) -> None:
    raise _EndlessLoop(f"the run has used {MAX_CPU_SECONDS:.0f} s of CPU time")


def _get_queue_settings(setup: Setup) -> dict[str, Any]:
    values = QUEUE_SETTINGS | {"SHARDS": setup.shards}
    if setup.retention:
        values["INBOX_RETENTION"] = setup.retention
    return values


def _set_up_project(servers: Servers) -> None:
    settings.configure(
        SECRET_KEY="simulated",  # noqa: S106
        TIME_ZONE="UTC",
        USE_I18N=False,
        LOGGING_CONFIG=None,
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox", "proof.simulation"],
        DATABASES={"default": servers.database_settings},
        GROUPQUEUE={"default": QUEUE_SETTINGS},
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    servers.postgresql.execute(
        "CREATE TABLE effect (id serial, name text);"  # noqa: S608
        " DELETE FROM groupqueue_outbox_databasename;"
        f" INSERT INTO groupqueue_outbox_databasename VALUES (1, '{database.NAME}')"
    )
    from proof.simulation.seams.postgresql import base  # noqa: PLC0415 - needs the settings

    base.install(connections["default"])


def _import_product() -> None:
    """Import all that a run may need, because the seams only apply to imported modules."""
    for name in PACKAGES:
        package = importlib.import_module(f"groupqueue.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    registry.discover()
    importlib.import_module("groupqueue.worker.tasks").install()


def _verify_effects(world: World) -> None:
    """Record an error if the history disagrees with the rows that the tasks have written."""
    stored = Counter(name for (name,) in world.database.select("SELECT name FROM effect"))
    messages = world.history.messages.values()
    recorded = Counter({message.name: len(message.effects) for message in messages})
    if stored != recorded:
        world.history.errors.append(f"the history has {recorded}, but the database has {stored}")
