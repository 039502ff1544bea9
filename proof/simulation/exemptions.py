"""The violations that the manual allows.

Each exemption quotes its sentence, and only applies if the fault falls into a window of time, which
its docstring gives. Its tests have a history inside that window, and histories just outside it.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import NamedTuple

from proof.exemptions import cite_rare_case
from proof.simulation.history import NEVER, Action, Control, History, Loss, Message, Run
from proof.simulation.steps import TOPIC, WHOLE_QUEUE
from proof.simulation.violations import MAX_RESTORE_SECONDS, Violation, list_removals

RECENT_SECONDS = 3.0
"""Twice RELAY_INTERVAL, and the duration of a poll."""
MAX_STALL_SECONDS = 60.0
_MESSAGE_ACTIONS = ("cancel", "unschedule", "reschedule", "purge", "skip", "drop")

Condition = Callable[[History, Violation], bool]


class Exemption(NamedTuple):
    name: str
    page: str
    """Relative to the repository, or a row from `cite_rare_case`."""
    sentence: str
    applies: Condition


class _Return(NamedTuple):
    """A run that an action should have prevented or postponed."""

    message: Message
    run: Run
    action: Action


EXEMPTIONS: list[Exemption] = []


def _exemption(name: str, page: str, sentence: str) -> Callable[[Condition], Condition]:
    def register(condition: Condition) -> Condition:
        EXEMPTIONS.append(Exemption(name, page, sentence, condition))
        return condition

    return register


# Operators' actions ---------------------------------------------------------------------------


@_exemption(
    "action undone by an older state",
    cite_rare_case(5),
    "The older state lacks the action",
)
def _is_action_undone(history: History, violation: Violation) -> bool:
    """The action falls between the older state and the return to it, and the claim follows."""
    return any(
        _may_lack(loss, action.began_at, action.last_call_at) and loss.at < run.claimed_at
        for _message, run, action in _list_returns(history, violation)
        for loss in history.losses
    )


@_exemption(
    "action inside a transaction",
    cite_rare_case(11),
    "The loss falls between the action and the transaction's end.",
)
def _is_lost_before_commit(history: History, violation: Violation) -> bool:
    """The loss falls between the action and the end of its transaction, and so does a restore.

    An action that is repeated at the commit is only undone in the cases that the manual lists.
    """
    return any(
        _has_failed_hook(history, action) or _is_restored_for_good(history, message, action)
        for message, _run, action in _list_returns(history, violation)
        if action.is_atomic and action.kind != "cancel"
        if any(_overlaps(loss, action) for loss in history.losses)
    )


@_exemption(
    "interrupted action",
    cite_rare_case(7),
    "The action is under way, and raises `ServerUnavailable`.",
)
def _is_interrupted(history: History, violation: Violation) -> bool:
    """The action began, a loss followed, and the claim came before the action had succeeded."""
    return any(
        _overlaps(loss, action) and loss.at < run.claimed_at < action.returned_at
        for _message, run, action in _list_returns(history, violation)
        for loss in history.losses
        if not action.is_refused
    )


@_exemption(
    "skipped message that was moved twice",
    "docs/internals/durability.md",
    "An operator who skips such a message only removes one of the copies.",
)
def _is_second_copy(history: History, violation: Violation) -> bool:
    """The order is: a move, a return to the state before it, another move, the claim.

    The skip follows the first move. The copy lasts until it's skipped too, or Redis is emptied.
    """
    for message, run, action in _list_returns(history, violation):
        skips = [
            other
            for other in list_removals(history, message)
            if other.kind == "skip" and other.returned_at < run.claimed_at
        ]
        if action.kind != "skip" or len(skips) >= len(message.moved_at):
            continue
        for first, second in itertools.combinations(message.moved_at.values(), 2):
            is_copied = any(
                loss.back_to <= first <= loss.ended_at and loss.at <= second < run.claimed_at
                for loss in history.losses
                if loss.back_to is not None
            )
            is_emptied = any(
                loss.back_to is None and second < loss.at < run.claimed_at
                for loss in history.losses
            )
            if is_copied and not is_emptied and first < action.returned_at:
                return True
    return False


@_exemption(
    "removed message from a stalled process",
    cite_rare_case(5),
    "the message has a stalled sender",
)
def _is_sent_after_removal(history: History, violation: Violation) -> bool:
    """The order is: the row is read, the action, the loss, the send, the claim."""
    return any(
        send.read_at < min(action.returned_at, loss.ended_at)
        and action.began_at < loss.ended_at
        and loss.at < send.at < message.get_delivery_time(run)
        for message, run, action in _list_returns(history, violation)
        if action.kind in _MESSAGE_ACTIONS and action.returned_at < NEVER
        for send in message.sends
        if not send.is_restore  # A shard rejects a restore that began before the loss.
        for loss in history.losses
    )


@_exemption(
    "cancelled while running during a loss",
    cite_rare_case(8),
    "Redis forgets that the task is running, so `cancel()` returns `True` without stopping it.",
)
def _was_running_during_loss(history: History, violation: Violation) -> bool:
    """The loss falls after the claim, and before both the run's end and the cancellation's."""
    return any(
        run.claimed_at < loss.ended_at and loss.at < min(run.reported_at, action.returned_at)
        for message, run, action in _list_returns(history, violation)
        for loss in history.losses
        if action.kind == "cancel" and not message.is_once and not action.is_refused
    )


@_exemption(
    "cancelled repeat",
    cite_rare_case(8),
    "Redis forgets that it has run (case 1), before or during `cancel()`",
)
def _is_repeat_cancelled(history: History, violation: Violation) -> bool:
    """The loss falls between the run and the cancellation's end, and could have repeated it."""
    return any(
        _has_found_row_of_lost_run(history, message, run, action)
        or _has_stalled_send(history, message, action.returned_at)
        or _is_in_snapshot(history, message, action.returned_at)
        for message, run, action in _list_returns(history, violation)
        if action.kind == "cancel" and not message.is_once
        if run.claimed_at < action.returned_at < NEVER
    )


@_exemption(
    "delayed message in an older state",
    cite_rare_case(2),
    "The older state has the delayed step but not the earlier one",
)
def _is_delayed_in_snapshot(history: History, violation: Violation) -> bool:
    """The older state has the delayed message, which is claimed before the other one is back."""
    match violation:
        case Violation("overtaken", message=Message() as message, run=Run() as run):
            return any(
                delayed.due_at
                and _is_in_snapshot(history, delayed, run.claimed_at)
                and any(run.claimed_at < send.at for send in message.sends)
                for delayed in history.messages.values()
                if run in delayed.runs
            )
    return False


@_exemption(
    "purged while running",
    "docs/reference/api.md",
    "A running handler isn't stopped, but loses its lease: its outcome is discarded, and a later"
    " message can start beside it.",
)
def _was_purged_while_running(history: History, violation: Violation) -> bool:
    """The purge falls between the two claims. With `once`, the fence still keeps the order."""
    return violation.kind == "overtaken" and any(
        action.kind == "purge" and run.claimed_at < action.last_call_at and not message.is_once
        for message, run, action in _list_returns(history, violation)
    )


@_exemption(
    "lease lost after a request to stop",
    cite_rare_case(8),
    "Redis forgets a running task that `cancel()` has asked to stop, and starts the next step",
)
def _has_lost_its_lease(history: History, violation: Violation) -> bool:
    """A cancellation and a loss fall between the two claims, so the next message is delivered."""
    match violation:
        case Violation("overtaken", run=Run() as later):
            return any(
                run.claimed_at < loss.ended_at and loss.at < later.claimed_at
                for message, run, action in _list_returns(history, violation)
                if action.kind == "cancel" and run.claimed_at < action.last_call_at
                if not message.is_once
                for loss in history.losses
            )
    return False


@_exemption(
    "waiting row left by a purge",
    "docs/how-to/durable.md",
    "It leaves the rows that have a delay, expiry or dedup key",
)
def _is_left_by_purge(history: History, violation: Violation) -> bool:
    """The row was sent from the outbox after the purge began, and before the claim."""
    return violation.kind == "revived" and any(
        action.began_at < send.at < run.claimed_at and not send.is_restore
        for message, run, action in _list_returns(history, violation)
        if action.kind == "purge" and message.task == "timed"
        for send in message.sends
    )


@_exemption(
    "skipped message",
    "docs/concepts/guarantees.md",
    "If you let a group continue without a message, that message loses its place in the order.",
)
def _has_given_up_place(history: History, violation: Violation) -> bool:
    """The later message was first claimed after the skip began, and before a redrive had ended."""
    match violation:
        case Violation("overtaken", run=Run() as overtaking):
            return any(
                action.kind == "skip"
                and overtaking.claimed_at < _find_redrive(history, message, action)
                for message, _run, action in _list_returns(history, violation)
            )
    return False


# Controls -------------------------------------------------------------------------------------


@_exemption(
    "control undone by an older state",
    cite_rare_case(5),
    "The older state lacks the action",
)
def _is_control_undone(history: History, violation: Violation) -> bool:
    """The older state precedes a resume. If it precedes a pause, that isn't back yet."""
    match violation:
        case Violation("control lost", control=Control(is_set=False) as resume):
            return any(
                _may_lack(loss, resume.began_at, resume.returned_at) for loss in history.losses
            )
        case Violation("unpaused", run=Run() as run, control=Control() as pause):
            set_at = max(pause.returned_at, _find_last_restore(pause, before=run.claimed_at))
            losses = _list_unrepaired_losses(history, pause, run.claimed_at)
            return any(_may_lack(loss, pause.began_at, set_at) for loss in losses)
    return False


@_exemption(
    "removal lost before it was saved",
    cite_rare_case(6),
    "You had just changed it, and it wasn't saved yet",
)
def _is_removal_saved_too_late(history: History, violation: Violation) -> bool:
    """The loss falls between the removal and its save, so the control can be restored first."""
    match violation:
        case Violation("control lost", control=Control(is_set=False) as removal):
            return any(
                removal.began_at < loss.ended_at and loss.at < removal.saved_at
                for loss in history.losses
            )
    return False


@_exemption(
    "removal without a mirror token",
    "docs/internals/durability.md",
    "If a loss leaves it without any token, a removal that precedes the restore is undone.",
)
def _is_removal_before_restore(history: History, violation: Violation) -> bool:
    """The removal follows a loss of every token, before the relay has had the time to restore."""
    match violation:
        case Violation("unsaved", control=Control(lacks_token=True, began_at=at)):
            ends = [period.ended_at for period in history.disturbances if period.began_at < at]
            return not _has_restored_control(history, at) and any(
                loss.at < at < max([loss.ended_at, *ends]) + MAX_RESTORE_SECONDS
                for loss in history.losses
            )
    return False


@_exemption(
    "pause lost before it was saved",
    cite_rare_case(6),
    "You had just changed it, and it wasn't saved yet",
)
def _is_pause_saved_too_late(history: History, violation: Violation) -> bool:
    """The loss falls between the pause and its saving, and the claim precedes its restore."""
    match violation:
        case Violation("unpaused", run=Run() as run, control=Control() as pause):
            losses = _list_unrepaired_losses(history, pause, run.claimed_at)
            return any(loss.at < pause.saved_at for loss in losses)
    return False


@_exemption(
    "new message before the controls are back",
    cite_rare_case(6),
    "a new task starts before it's restored",
)
def _is_new_before_restore(history: History, violation: Violation) -> bool:
    """The message was sent, rather than restored, and claimed before the pause was back."""
    match violation:
        case Violation("unpaused", _, Message() as message, Run() as run, _, Control() as pause):
            return any(
                loss.at < send.at < run.claimed_at and not send.is_restore
                for loss in _list_unrepaired_losses(history, pause, run.claimed_at)
                for send in message.sends
            )
    return False


@_exemption(
    "new message after a loss during resharding",
    cite_rare_case(13),
    "only a new task restores its group, and it can run despite a pause",
)
def _is_new_during_resharding(history: History, violation: Violation) -> bool:
    """The loss, the send and the claim fall within one resharding, in that order."""
    match violation:
        case Violation("unpaused", _, Message() as message, Run() as run, _, Control() as pause):
            return pause.subject == message.group and any(
                action.began_at < loss.ended_at
                and loss.at < send.at < run.claimed_at < action.last_call_at
                for action in history.actions
                if action.kind == "reshard"
                for loss in history.losses
                for send in message.sends
                if not send.is_restore
            )
    return False


@_exemption(
    "stop missing on a shard that was added again",
    cite_rare_case(13),
    "a shard that you remove and add again before the restore",
)
def _is_shard_added_again(history: History, violation: Violation) -> bool:
    """Two runs of resharding end after the loss, before the relay has had time to restore."""
    match violation:
        case Violation("control lost", control=Control(is_set=True) as stop):
            if stop.subject not in (WHOLE_QUEUE, TOPIC):
                return False
            ends = [action.last_call_at for action in history.actions if action.kind == "reshard"]
            for loss in history.losses:
                restores = [at for at in stop.restored_at if at > loss.at]
                restored_at = min([*restores, loss.ended_at + MAX_RESTORE_SECONDS])
                if sum(stop.began_at < loss.at < end < restored_at for end in ends) > 1:
                    return True
    return False


@_exemption(
    "stop unsaved on a shard that was to be removed",
    cite_rare_case(6),
    "You had just changed it, and it wasn't saved yet",
)
def _is_saved_in_part(history: History, violation: Violation) -> bool:
    """The loss precedes the save, which only counts the shards that a resharding would leave."""
    match violation:
        case Violation("control lost", control=Control(is_set=True) as stop):
            is_resharding = any(
                action.kind == "reshard" and action.began_at < stop.saved_at < action.returned_at
                for action in history.actions
            )
            is_lost = any(
                stop.began_at < loss.ended_at and loss.at < stop.saved_at for loss in history.losses
            )
            return stop.subject in (WHOLE_QUEUE, TOPIC) and is_resharding and is_lost
    return False


# Repeats and merges ---------------------------------------------------------------------------


@_exemption(
    "repeat without an acknowledgement",
    "docs/concepts/guarantees.md",
    "A stored message is redelivered until it's acknowledged",
)
def _is_redelivery(history: History, violation: Violation) -> bool:
    """A fault falls between the first claim and its settlement, and the row is still there."""
    match violation:
        case Violation("repeated", _, Message() as message, Run() as run, previous=Run() as first):
            ended_at = min(first.reported_at, run.claimed_at)
            return run.claimed_at < message.deleted_at and any(
                first.claimed_at < period.ended_at and period.began_at < ended_at
                for period in history.disturbances
            )
    return False


@_exemption(
    "repeat of a recent message",
    cite_rare_case(1),
    "finished within about twice `RELAY_INTERVAL` (longer if the relay is behind",
)
def _was_lost_before_deletion(history: History, violation: Violation) -> bool:
    """The loss came soon after the run, and the message was sent again before its row was gone."""
    match violation:
        case Violation("repeated", _, Message() as message, Run() as run, previous=Run() as first):
            at = message.get_delivery_time(run)
            return any(
                loss.at < send.read_at < message.deleted_at and send.at < at
                for loss in _list_early_losses(history, first, run.claimed_at)
                for send in message.sends
            )
    return False


@_exemption(
    "repeat from a stalled process",
    cite_rare_case(1),
    "it has a stalled sender",
)
def _is_stalled_repeat(history: History, violation: Violation) -> bool:
    """The loss falls between reading the row and sending it."""
    match violation:
        case Violation("repeated", message=Message() as message, run=Run() as run):
            return _has_stalled_send(history, message, message.get_delivery_time(run))
    return False


@_exemption(
    "repeat from a snapshot",
    cite_rare_case(1),
    "the older state still holds it",
)
def _is_repeat_from_snapshot(history: History, violation: Violation) -> bool:
    """The older state is from between the message's first send and the deletion of its row."""
    match violation:
        case Violation("repeated", message=Message() as message, run=Run() as run):
            return _is_in_snapshot(history, message, run.claimed_at)
    return False


@_exemption(
    "repeat after the retention period",
    cite_rare_case(1),
    "within its retention period",
)
def _is_repeat_after_retention(history: History, violation: Violation) -> bool:
    """The row was gone, and a snapshot or a stalled process repeated the task after the period."""
    match violation:
        case Violation("twice", message=Message() as message, run=Run() as run):
            is_expired = run.committed_at > message.effects[0].claimed_at + history.retention
            is_stalled = _has_stalled_send(history, message, run.claimed_at)
            is_repeat = is_stalled or _is_in_snapshot(history, message, run.claimed_at)
            return is_expired and message.deleted_at < run.committed_at and is_repeat
    return False


@_exemption(
    "superseded call after a loss",
    cite_rare_case(9),
    "The loss undoes the merge.",
)
def _is_superseded_after_loss(history: History, violation: Violation) -> bool:
    """The loss falls between the call's commit and its claim."""
    match violation:
        case Violation("superseded", message=Message(task="merge") as message, run=Run() as run):
            return any(
                message.committed_at < loss.ended_at and loss.at < run.claimed_at
                for loss in history.losses
            )
    return False


@_exemption(
    "old call supersedes before the loss is detected",
    cite_rare_case(9),
    "a sender that stalled for under a minute, and an undetected loss",
)
def _is_superseded_by_repeat(history: History, violation: Violation) -> bool:
    """An older call was sent after a loss, and claimed before a worker detected that loss."""
    match violation:
        case Violation("lost", message=Message(task="merge") as message):
            return any(
                send.read_at < loss.ended_at
                and send.at < send.read_at + MAX_STALL_SECONDS
                and loss.at < send.at < older.get_delivery_time(run)
                and run.claimed_at < _find_detection(history, loss)
                for older in history.messages.values()
                if older.precedes(message)
                for send in older.sends
                for run in older.runs
                for loss in history.losses
            )
    return False


# Helpers --------------------------------------------------------------------------------------


def _list_returns(history: History, violation: Violation) -> list[_Return]:
    """Return the actions that a violation has defied, except for a final cancellation.

    A message is also out of order if it returns after its removal has let the next message run.
    """
    match violation:
        case Violation(
            "revived" | "early", _, Message() as message, Run() as run, Action() as action
        ):
            returns = [_Return(message, run, action)]
        case Violation("overtaken", message=Message() as message, run=Run() as overtaking):
            returns = [
                _Return(message, message.effects[0], action)
                for action in list_removals(history, message)
                if action.began_at < overtaking.claimed_at
            ]
        case _:
            return []
    return [entry for entry in returns if not _is_final(message, entry.action)]


def _has_restored_control(history: History, at: float) -> bool:
    """Return whether a control was restored before a time, and no loss has undone that since."""
    restores = [time for control in history.controls for time in control.restored_at if time < at]
    return any(
        not any(
            (loss.back_to or 0) < time < loss.ended_at and loss.at < at for loss in history.losses
        )
        for time in restores
    )


def _is_final(message: Message, action: Action) -> bool:
    """Return whether the database has decided that the message never takes effect."""
    return message.is_once and action.kind == "cancel" and action.returned_at < NEVER


def _may_lack(loss: Loss, began_at: float, ended_at: float) -> bool:
    """Return whether a loss returns to an older state without something written in a period."""
    return loss.back_to is not None and loss.back_to < ended_at and began_at < loss.ended_at


def _overlaps(loss: Loss, action: Action) -> bool:
    return action.began_at < loss.ended_at and loss.at < action.returned_at


def _has_failed_hook(history: History, action: Action) -> bool:
    return any(action.began_at < at < action.returned_at for at in history.hook_failed_at)


def _is_restored_for_good(history: History, message: Message, action: Action) -> bool:
    """Return whether a message was restored from before an action that no commit hook repeats."""
    sends = [s for s in message.sends if s.read_at < action.returned_at and action.began_at < s.at]
    if action.kind not in ("unschedule", "reschedule") or not sends:
        return bool(sends)
    changes = [
        other
        for other in history.actions
        if other.kind == "reschedule" and other is not action and message.name in other.targets
    ]
    was_due = min([message.due_at, *(other.due_at for other in changes)]) < action.returned_at
    return was_due or any(action.began_at < other.last_call_at for other in changes)


def _list_early_losses(history: History, run: Run, at: float) -> list[Loss]:
    """Return the losses before some time that have left the relay no time to note a run's end."""
    deadline = min(run.reported_at, at) + RECENT_SECONDS
    for period in sorted(history.disturbances):
        if period.began_at < deadline:  # The relay may have to catch up first.
            deadline = max(deadline, period.ended_at + MAX_RESTORE_SECONDS)
    return [loss for loss in history.losses if loss.at < min(deadline, at)]


def _has_found_row_of_lost_run(
    history: History, message: Message, run: Run, action: Action
) -> bool:
    if action.began_at < message.deleted_at and any(
        _overlaps(loss, action) for loss in history.losses
    ):
        return True  # The action has read the row before the loss.
    losses = _list_early_losses(history, run, action.returned_at)
    return any(run.claimed_at < loss.ended_at and loss.at < message.deleted_at for loss in losses)


def _has_stalled_send(history: History, message: Message, at: float) -> bool:
    return any(
        send.read_at < loss.ended_at and loss.at < send.at < at
        for loss in history.losses
        for send in message.sends
    )


def _is_in_snapshot(history: History, message: Message, at: float) -> bool:
    sent_at = min((send.at for send in message.sends), default=NEVER)
    return any(
        loss.back_to is not None
        and loss.back_to < message.deleted_at
        and sent_at < max(loss.back_to, loss.until)
        and loss.at < at
        for loss in history.losses
    )


def _find_redrive(history: History, message: Message, skip: Action) -> float:
    """Return when a skipped message was back at the front of its group, for good."""

    def is_defeated_by(loss: Loss, redrive: Action) -> bool:
        # A redrive misses a dead letter that hasn't been restored, and an older state undoes it.
        is_lost = skip.began_at < loss.ended_at and loss.at < redrive.returned_at
        restores = (send.at for send in message.sends if send.is_restore)
        is_restored = any(loss.ended_at < at < redrive.began_at for at in restores)
        is_undone = _may_lack(loss, redrive.began_at, redrive.returned_at)
        return (is_lost and not is_restored) or is_undone

    ends = [
        redrive.returned_at
        for redrive in history.actions
        if redrive.kind == "redrive" and skip.returned_at < redrive.began_at
        if not any(is_defeated_by(loss, redrive) for loss in history.losses)
    ]
    return min(ends, default=NEVER)


def _find_detection(history: History, loss: Loss) -> float:
    return min((at for at in history.loss_detected_at if at > loss.ended_at), default=NEVER)


def _find_last_restore(pause: Control, *, before: float) -> float:
    return max((at for at in pause.restored_at if at < before), default=0.0)


def _list_unrepaired_losses(history: History, pause: Control, at: float) -> list[Loss]:
    """Return the losses since a pause, unless the pause is back, or has had the time to be."""
    losses = [loss for loss in history.losses if pause.began_at < loss.ended_at and loss.at < at]
    if all(loss.ended_at < _find_last_restore(pause, before=at) for loss in losses):
        return []
    ends = [loss.ended_at for loss in losses]
    ends += [period.ended_at for period in history.disturbances if period.began_at < at]
    return losses if at < max(ends) + MAX_RESTORE_SECONDS else []
