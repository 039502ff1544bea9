"""Find the places at which a history breaks a guarantee, whether or not the manual allows it."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from proof.simulation.history import NEVER, Action, Control, History, Message, Run

Kind = Literal[
    "lost", "twice", "uncommitted", "declined", "overtaken", "superseded", "repeated", "revived",
    "early", "unpaused", "unsaved", "control lost", "late", "damaged", "inconsistent", "stuck",
    "error",
]  # fmt: skip

REMOVALS = ("cancel", "unschedule", "purge", "drop", "skip", "load")
DUE_TOLERANCE_SECONDS = 0.002
"""Due times are rounded to milliseconds."""
MAX_RESTORE_SECONDS = 15.0
"""How long relays may take to restore messages and controls once nothing disturbs them."""


@dataclass(frozen=True)
class Violation:
    """A broken guarantee, with the events that an exemption needs to see."""

    kind: Kind
    text: str
    message: Message | None = None
    run: Run | None = None
    """The run that shouldn't have happened. If a message was overtaken, the later one's first."""
    action: Action | None = None
    control: Control | None = None
    previous: Run | None = None
    """The run that a repeat follows."""

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"


def find_violations(history: History) -> Iterator[Violation]:
    """Yield all violations."""
    for message in history.messages.values():
        yield from _check_effects(message)
        yield from _check_delivery(history, message)
        yield from _check_order(history, message)
        yield from _check_removals(history, message)
        yield from _check_due_time(history, message)
        yield from _check_restore_time(history, message)
    for control in history.controls:
        yield from _check_claims(history, control)
        yield from _check_final_state(history, control)
    if "" in history.dead_letter_reasons:
        yield Violation("damaged", "a dead letter has lost its reason")
    for text in history.inconsistencies:
        yield Violation("inconsistent", text)
    if history.leftovers:
        yield Violation("stuck", f"the queue still has {', '.join(history.leftovers)}")
    for error in history.errors:
        yield Violation("error", error)


def list_removals(history: History, message: Message) -> list[Action]:
    """Return the actions that may have removed a message, or stopped its run."""
    removals = []
    for action in history.actions:
        if action.kind == "purge":
            ended_at = action.returned_at if action.returned_at < NEVER else action.last_call_at
            # A purge also deletes rows after its last call.
            is_affected = action.group == message.group and message.committed_at < ended_at
            if is_affected and _is_dead_during(history, message, action) is not True:
                removals.append(action)
        elif action.kind in REMOVALS and message.name in action.targets:
            # `cancel()` also returns False for a task that it has asked to stop.
            may_have_asked = action.kind == "cancel" and message.leased_at < action.last_call_at
            if may_have_asked or not action.is_refused:
                removals.append(action)
    return removals


def _check_effects(message: Message) -> Iterator[Violation]:
    name = message.name
    effects = message.effects
    if message.runs and message.committed_at == NEVER:
        yield Violation("uncommitted", f"{name} ran, although its transaction was rolled back")
    for run in effects[1:] if message.is_once else ():
        yield Violation("twice", f"{name} took effect again", message, run)
    if message.is_once and effects and message.declined_at < NEVER:
        yield Violation("declined", f"{name} was declined or stopped, and also took effect")
    if message.is_once and effects and message.superseded_at < NEVER:
        yield Violation("superseded", f"{name} was superseded, and also took effect")
    if not message.is_once:
        for previous, run in itertools.pairwise(sorted(effects, key=lambda run: run.claimed_at)):
            yield Violation("repeated", f"{name} ran again", message, run, previous=previous)


def _check_delivery(history: History, message: Message) -> Iterator[Violation]:
    is_removed = any(action.kind != "skip" for action in list_removals(history, message))
    is_declined = any(run.has_declined for run in message.runs)
    if message.committed_at == NEVER or is_declined or is_removed:
        return
    if not message.is_coalescing:
        if not message.effects:
            yield Violation("lost", f"{message.name} never took effect", message)
        return
    candidates = [
        other
        for other in history.messages.values()
        if (other.group, other.task) == (message.group, message.task)
        and not other.precedes(message)
    ]
    runs = [run for other in candidates for run in other.effects]
    if not any(run.started_at > message.committed_at for run in runs):
        yield Violation("lost", f"neither {message.name} nor a newer call took effect", message)


def _check_order(history: History, message: Message) -> Iterator[Violation]:
    if not message.effects:
        return
    first = message.effects[0]
    for later in history.messages.values():
        if not (later.effects and message.precedes(later)):
            continue
        overtaking = later.effects[0]
        if message.task == "merge":
            # Without `once`, nothing stops a run that has lost its lease.
            if overtaking.committed_at < first.claimed_at:
                text = f"{message.name} ran after {later.name} had superseded it"
                yield Violation("superseded", text, message, first)
        elif overtaking.committed_at < first.committed_at:
            text = f"{later.name} took effect before {message.name}"
            yield Violation("overtaken", text, message, later.runs[0])


def _check_removals(history: History, message: Message) -> Iterator[Violation]:
    for action in history.actions:
        is_removed = action.kind in REMOVALS and action.returned_at < NEVER
        if not is_removed or message.name not in action.targets:
            continue
        if action.kind == "purge" and _is_dead_during(history, message, action) is not False:
            continue  # A dead letter is no longer one of its group's messages.
        until = _find_next_redrive(history, action) if action.kind == "skip" else NEVER
        for run in message.runs:
            # The other actions don't claim to stop a message that has been claimed.
            must_not_commit = action.kind == "cancel" and run.committed_at < NEVER
            if must_not_commit or action.returned_at < run.claimed_at < until:
                text = f"{message.name} ran, although {action.kind} had succeeded"
                yield Violation("revived", text, message, run, action)


def _is_dead_during(history: History, message: Message, purge: Action) -> bool | None:
    """Return whether a message is a dead letter during a purge, or None if that is unknown."""
    if message.task == "abandoning":
        return None
    earlier = [action for action in history.actions if action.began_at < purge.returned_at]
    skips = [
        action
        for action in earlier
        if action.kind == "skip" and message.name in action.targets and not action.is_refused
    ]
    if not skips:
        return False
    redrives = [action for action in earlier if action.kind == "redrive"]
    skipped_at = max(skip.returned_at for skip in skips)
    is_disturbed = any(period.began_at < purge.returned_at for period in history.disturbances)
    if is_disturbed or skipped_at > purge.began_at:
        return None
    if not redrives:
        return True
    if any(skipped_at < r.began_at and r.returned_at < purge.began_at for r in redrives):
        return False
    return None


def _find_next_redrive(history: History, skip: Action) -> float:
    redrives = [
        action.began_at
        for action in history.actions
        if action.kind == "redrive" and action.last_call_at > skip.began_at
    ]
    return min([history.repaired_at, *redrives])


def _check_due_time(history: History, message: Message) -> Iterator[Violation]:
    changes = [
        action
        for action in history.actions
        if action.kind == "reschedule" and message.name in action.targets and not action.is_refused
    ]
    for run in message.runs:
        finished = [action for action in changes if action.returned_at < run.claimed_at]
        latest = max(finished, key=lambda action: action.began_at, default=None)
        since = latest.began_at if latest else 0.0
        possible = [action.due_at for action in changes if action.last_call_at > since]
        due_at = min([latest.due_at if latest else message.due_at, *possible])
        if run.claimed_at < due_at - DUE_TOLERANCE_SECONDS:
            text = f"{message.name} was claimed {due_at - run.claimed_at:.3f} s before it was due"
            yield Violation("early", text, message, run, latest)


def _check_restore_time(history: History, message: Message) -> Iterator[Violation]:
    since = max(history.calm_since, message.committed_at)
    if any(action.kind in ("reshard", "load") for action in history.actions):
        since = max(since, history.ended_at)  # Later steps can need a restore without a fault.
    sent_at = max((send.at for send in message.sends), default=0.0)
    if sent_at > since + MAX_RESTORE_SECONDS:
        yield Violation("late", f"{message.name} was only sent after {sent_at - since:.0f} s")


def _check_claims(history: History, control: Control) -> Iterator[Violation]:
    for message in filter(control.blocks, history.messages.values()):
        for run in message.runs:
            if control.saved_at < run.claimed_at < control.replaced_at:
                text = (
                    f"{message.name} was claimed, although a pause of {control.subject} was saved"
                )
                yield Violation("unpaused", text, message, run, control=control)


def _check_final_state(history: History, control: Control) -> Iterator[Violation]:
    if not (control.is_final and history.must_survive(control)):
        return
    name = f"the {'control' if control.is_set else 'removal'} of {control.subject}"
    calm_since = max(history.calm_since, history.ended_at)  # Until then, nobody looks.
    if control.saved_at == NEVER:
        yield Violation("unsaved", f"{name} was never saved in the database", control=control)
    elif control.settled_at == NEVER:
        yield Violation("control lost", f"{name} was saved, and then undone", control=control)
    elif control.settled_at > calm_since + MAX_RESTORE_SECONDS:
        text = f"{name} was only in place after {control.settled_at - calm_since:.0f} s"
        yield Violation("late", text, control=control)
