"""Perform random operator actions: `python -m proof.commits.operator NAME`."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable
from functools import partial

import django

from groupqueue import DeadLetter, DeadLetterFilter, GroupView, get_queue
from groupqueue.exceptions import GroupQueueError
from proof.commits.history import Defect
from proof.commits.middleware import SLOW_EXITS
from proof.commits.oracle import (
    DEFECTIVE,
    DISTANT_SECONDS,
    EDITED,
    EXPECTED_REASONS,
    PAUSED,
    WITHDRAWN,
)
from proof.commits.state import (
    DRAINING,
    get_resume_flag,
    lock_stops,
    record,
    record_crash,
    record_disruption,
    seeded_random,
)
from proof.soak.config import StopSignal

ROUND_SECONDS = 0.2
SKIPPED_SECONDS = 10.0
RESERVED_SECONDS = 10.0
"""How long a message is left for `MessageOperator` to reschedule."""
LATE_REQUEST_SECONDS = 30.0
"""How long after a call has raised an error a suspended server may still run its request."""
ACTIONS = (
    *("pause", "resume", "skip", "release", "retry", "set_tier"),
    *("redrive", "redrive_to_tail", "drop", "stop", "start"),
)


class Operator:
    """Runs operator actions on busy groups, then resumes groups and redrives dead letters."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._queue = get_queue(fail_fast=True)

    def run(self, stop_signal: StopSignal) -> None:
        """Perform random operator actions until SIGTERM is received."""
        while not stop_signal.wait(ROUND_SECONDS):
            for step in (self._resume, self._redrive, self._advance, self._disturb):
                try:
                    step()
                except GroupQueueError as error:
                    # Expected during failovers and resharding. The next round tries again.
                    print(step.__name__, repr(error), flush=True)

    def _resume(self) -> None:
        # A loss can undo a start or a resume, so they are repeated until the end of the run.
        self._start_or_stop("start", self._queue.start)
        for view in self._queue.snapshot(limit=100).held:
            if view.group.startswith(PAUSED) and not get_resume_flag(view.group).exists():
                continue
            if view.state == "halted" and view.last_error and "InjectedHalt" not in view.last_error:
                record("violation", check="halted", text=f"{view.group}: {view.last_error}")
            if view.state == "halted" and view.group.startswith(EDITED) and not DRAINING.exists():
                continue
            if view.head_id and self._chance(0.3 if view.state == "halted" else 0.03):
                self._perform("skip", partial(self._skip, view))
            elif not self._chance(0.6):
                self._perform("resume", partial(self._queue.resume, view.group))

    def _redrive(self) -> None:
        letters = list(self._queue.dead_letters(limit=100).letters)
        for letter in letters:
            at = letter.died_at.timestamp()
            record("verdict", message_id=letter.message.id, reason=letter.reason, at=at)
        letters = [letter for letter in letters if not _must_stay(letter)]
        if entries := [letter.entry for letter in letters if _is_final(letter)]:
            self._perform("drop", partial(self._queue.drop, DeadLetterFilter(entries=entries)))
        for group in sorted({letter.group for letter in letters if not _is_final(letter)}):
            # Let later messages be handled first.
            if not self._chance(0.75):
                to_tail = self._chance(0.5)
                selection = DeadLetterFilter(group=group)
                if group.startswith(WITHDRAWN):  # The skipped message must not come back with them.
                    own = [letter for letter in letters if letter.group == group]
                    entries = [letter.entry for letter in own if not _is_final(letter)]
                    selection = DeadLetterFilter(entries=entries)
                redrive = partial(self._redrive_group, group, selection, to_tail=to_tail)
                self._perform("redrive_to_tail" if to_tail else "redrive", redrive)

    def _redrive_group(self, group: str, selection: DeadLetterFilter, *, to_tail: bool) -> int:
        started, late_seconds = time.time(), LATE_REQUEST_SECONDS
        try:
            count = self._queue.redrive(selection, to_tail=to_tail)
            late_seconds = 0.0
        finally:
            record("redriven", group=group, start=started, end=time.time() + late_seconds)
        return count

    def _advance(self) -> None:
        """Reschedule the distant messages whose rescheduling has failed or has been undone."""
        now, total = time.time(), self._queue.scheduled(limit=1).total
        for item in self._queue.scheduled(start=max(0, total - 50), limit=50).messages:
            age = now + DISTANT_SECONDS - item.due_at.timestamp()
            if age < DISTANT_SECONDS / 2:
                record("unchanged", message_id=item.id, at=now)
                if age > RESERVED_SECONDS:
                    self._queue.reschedule(item.id, delay=0)

    def _disturb(self) -> None:
        queue = self._queue
        snapshot = queue.snapshot()
        leased = [view for view in snapshot.leased if not _is_stalled(view)]
        if leased and self._chance(0.3):
            view = self._rng.choice(leased)
            record_disruption("release", token=view.token)
            self._perform("release", partial(queue.release, view.group, view.token))
        for view in snapshot.parked:
            if self._chance(0.5):
                self._perform("retry", partial(queue.retry, view.group))
        if busy := [*snapshot.leased, *snapshot.waiting, *snapshot.parked]:
            group = self._rng.choice(busy).group
            if self._chance(0.2):
                self._perform("pause", partial(queue.pause, group))
            if self._chance(0.2):
                self._perform("set_tier", partial(queue.set_tier, group, self._rng.randint(0, 4)))
        if self._chance(0.06):
            self._start_or_stop("stop", queue.stop)

    def _start_or_stop(self, name: str, action: Callable[[], object]) -> None:
        with lock_stops(wait=False) as is_locked:
            if is_locked:
                self._perform(name, action)

    def _skip(self, view: GroupView) -> bool:
        # Record the event first, because the skip may succeed even if its reply is lost.
        record("dead_lettered", id=view.head_id)
        return self._queue.skip(view.group, view.head_id) == "ok"

    def _perform(self, name: str, action: Callable[[], object]) -> None:
        if action():
            record(f"operator.{name}", arguments=repr(getattr(action, "args", ()))[:200])

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability and not DRAINING.exists()


def _is_stalled(view: GroupView) -> bool:
    """Return whether a lease may be stalled on purpose. Releasing it would undo that fault."""
    return view.group.startswith(DEFECTIVE) or any(
        f":{path.name}:" in (view.holder or "") for path in SLOW_EXITS.glob("*")
    )


def _must_stay(letter: DeadLetter) -> bool:
    """Return whether a withdrawn message was skipped so recently that no loss may have followed."""
    is_recent = time.time() - letter.died_at.timestamp() < SKIPPED_SECONDS
    return _get_defect(letter) == WITHDRAWN and is_recent and not DRAINING.exists()


def _is_final(letter: DeadLetter) -> bool:
    """Return whether a message was dead-lettered for its defect, so a redrive would fail again."""
    defect = _get_defect(letter)
    return (
        defect == WITHDRAWN
        or letter.reason in EXPECTED_REASONS.get(defect, ())
        or (defect, letter.reason) == ("hang", "poison")
    )


def _get_defect(letter: DeadLetter) -> Defect:
    payload = letter.message.payload
    defect: Defect = (payload["args"][0] if "task" in payload else payload)["defect"]
    return defect


if __name__ == "__main__":
    stop_signal = StopSignal()
    django.setup()
    with record_crash():
        Operator(seeded_random(sys.argv[1])).run(stop_signal)
