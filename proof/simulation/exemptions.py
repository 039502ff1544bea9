"""The violations that the manual allows.

Each exemption quotes its sentence, and only applies if the events fall into a window of time. Its
tests have a history inside that window, and histories just outside it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from proof.simulation.history import NEVER, Action, History, Loss, Message, Run
from proof.simulation.violations import MAX_RESTORE_SECONDS, Violation, list_removals

Condition = Callable[[History, Violation], bool]


class Exemption(NamedTuple):
    name: str
    page: str
    """Relative to docs/."""
    sentence: str
    applies: Condition


EXEMPTIONS: list[Exemption] = []


def _exemption(name: str, page: str, sentence: str) -> Callable[[Condition], Condition]:
    def register(condition: Condition) -> Condition:
        EXEMPTIONS.append(Exemption(name, page, sentence, condition))
        return condition

    return register


@_exemption(
    "action undone by an older state",
    "how-to/durable.md",
    "If Redis returns to an older state, from a snapshot or a former primary, an operator's action"
    " can be undone.",
)
def _is_action_undone(history: History, violation: Violation) -> bool:
    """The action falls between the older state and the return to it, and the run follows."""
    match violation:
        case Violation("revived" | "early", message=Message() as message, run=Run() as run):
            action = violation.action
            if action is None or _is_final(message, action):
                return False
            return any(
                _undoes(loss, action) and loss.at < run.claimed_at for loss in history.losses
            )
        case Violation("overtaken", message=Message() as message, run=Run() as run):
            removals = list_removals(history, message)
            return any(
                _undoes(loss, action) and action.began_at < run.claimed_at
                for action in removals
                if not _is_final(message, action)
                for loss in history.losses
            )
        case Violation("control lost", control=control) if control and not control.is_pause:
            return any(
                _spans(loss, control.began_at, control.returned_at) for loss in history.losses
            )
        case Violation("unpaused", run=Run() as run, control=control) if control:
            # The older state either precedes the pause, or the restore of the pause.
            set_at = max(
                [control.returned_at, *(at for at in control.restored_at if at < run.claimed_at)]
            )
            losses = _list_unrepaired_losses(history, violation)
            return any(_spans(loss, control.began_at, set_at) for loss in losses)
    return False


@_exemption(
    "new message before the controls are back",
    "how-to/durable.md",
    "After a loss, stops, pauses and rate limits are restored first, but new messages can run until"
    " then.",
)
def _is_new_before_restore(history: History, violation: Violation) -> bool:
    """The message was sent, rather than restored, and claimed before the pause was back."""
    match violation:
        case Violation("unpaused", message=Message() as message, run=Run() as run):
            return any(
                loss.at < send.at < run.claimed_at and not send.is_restore
                for loss in _list_unrepaired_losses(history, violation)
                for send in message.sends
            )
    return False


@_exemption(
    "skipped message",
    "concepts/guarantees.md",
    "A group that you let continue without a message gives up that message's place in the order.",
)
def _has_given_up_place(history: History, violation: Violation) -> bool:
    """The later message was claimed after the skip began."""
    match violation:
        case Violation("overtaken", message=Message() as message, run=Run() as run):
            skips = [action for action in list_removals(history, message) if action.kind == "skip"]
            return any(action.began_at < run.claimed_at for action in skips)
    return False


@_exemption(
    "interrupted action",
    "how-to/durable.md",
    "If Redis fails or loses data during an action, the call raises `ServerUnavailable`, and so can"
    " a purge during resharding. Repeat the action.",
)
def _is_interrupted(history: History, violation: Violation) -> bool:
    """A removal let the later message run, and a loss undid it before it had succeeded."""
    match violation:
        case Violation("overtaken", message=Message() as message, run=Run() as run):
            ran_at = message.effects[0].claimed_at
            return any(
                action.began_at < run.claimed_at
                and action.began_at < loss.ended_at
                and loss.at < ran_at < action.returned_at
                and not action.is_refused
                for action in list_removals(history, message)
                for loss in history.losses
            )
    return False


@_exemption(
    "repeat from a snapshot",
    "how-to/durable.md",
    "Everything that a restored snapshot still holds.",
)
def _is_in_snapshot(history: History, violation: Violation) -> bool:
    """The older state is from between the message's first send and the deletion of its row."""
    match violation:
        case Violation("repeated", message=Message() as message, run=Run() as run):
            sent_at = min((send.at for send in message.sends), default=NEVER)
            return any(
                loss.back_to is not None
                and loss.back_to < message.deleted_at
                and sent_at < max(loss.back_to, loss.until)
                and loss.at < run.claimed_at
                for loss in history.losses
            )
    return False


@_exemption(
    "repeat of a recent message",
    "how-to/durable.md",
    "Those that finished within about twice `RELAY_INTERVAL`. This period is longer if the relay is"
    " behind or can't reach the database.",
)
def _was_resent_before_deletion(history: History, violation: Violation) -> bool:
    """The message was sent again after a loss, while its row still existed."""
    match violation:
        case Violation("repeated", message=Message() as message):
            return any(
                loss.at < send.at < message.deleted_at
                for loss in history.losses
                for send in message.sends
            )
    return False


@_exemption(
    "repeat from a stalled process",
    "how-to/durable.md",
    "Those whose row a stalled process had read before the loss, and sends afterwards.",
)
def _is_stalled_repeat(history: History, violation: Violation) -> bool:
    """The row was read while it existed, and sent between a loss and the run."""
    match violation:
        case Violation("repeated", message=Message() as message, run=Run() as run):
            return _has_stalled_send(history, message, run, read_before=message.deleted_at)
    return False


@_exemption(
    "removed message from a stalled process",
    "reference/tasks.md",
    "A process that is sending the task may stall after reading its outbox row.",
)
def _is_stalled_revival(history: History, violation: Violation) -> bool:
    """The row was read before the action returned, and sent between a loss and the run."""
    match violation:
        case Violation("revived" | "early", message=Message() as message, run=Run() as run):
            action = violation.action
            if action is None or _is_final(message, action):
                return False
            return _has_stalled_send(history, message, run, read_before=action.returned_at)
        case Violation("overtaken", message=Message() as message):
            return any(
                action.returned_at < NEVER
                and not _is_final(message, action)
                and _has_stalled_send(history, message, message.effects[0], action.returned_at)
                for action in list_removals(history, message)
            )
    return False


@_exemption(
    "cancelled while running during a loss",
    "reference/tasks.md",
    "Just after such a loss, a running task counts as waiting, so `cancel()` can return `True` for"
    " it. That task may still take effect, even after a later task of its group.",
)
def _was_running_during_loss(history: History, violation: Violation) -> bool:
    """The loss falls between the run's claim and the end of the cancellation."""
    message = violation.message
    if violation.kind not in ("revived", "overtaken") or message is None or message.is_once:
        return False
    run = violation.run if violation.kind == "revived" else message.effects[0]
    assert run is not None
    return any(
        action.kind == "cancel" and run.claimed_at < loss.ended_at and loss.at < action.returned_at
        for action in list_removals(history, message)
        for loss in history.losses
    )


@_exemption(
    "superseded call after a loss",
    "concepts/guarantees.md",
    "If Redis loses writes, a superseded message can still run.",
)
def _is_superseded_after_loss(history: History, violation: Violation) -> bool:
    """The loss falls between the call's commit and its run."""
    match violation:
        case Violation("superseded", message=Message() as message, run=Run() as run):
            return any(
                message.committed_at < loss.ended_at and loss.at < run.claimed_at
                for loss in history.losses
            )
    return False


@_exemption(
    "old call supersedes before the loss is detected",
    "concepts/guarantees.md",
    "Without `once`, a repeated message from a stalled process can supersede a newer one until a"
    " worker has detected the loss.",
)
def _is_superseded_by_repeat(history: History, violation: Violation) -> bool:
    """An older call was sent after a loss, and claimed before a worker detected that loss."""
    message = violation.message
    if violation.kind != "lost" or message is None or message.task != "merge":
        return False
    older = [other for other in history.messages.values() if other.precedes(message)]
    for loss in history.losses:
        detected_at = min((at for at in history.loss_detected_at if at > loss.at), default=NEVER)
        for other in older:
            for send in other.sends:
                is_repeat = send.read_at < message.committed_at and send.at > loss.at
                if is_repeat and any(send.at < run.claimed_at < detected_at for run in other.runs):
                    return True
    return False


def _is_final(message: Message, action: Action) -> bool:
    """Return whether the database has decided that the message never takes effect."""
    return message.is_once and action.kind == "cancel" and action.returned_at < NEVER


def _spans(loss: Loss, began_at: float, ended_at: float) -> bool:
    """Return whether an older state may lack what was written in a period."""
    return loss.back_to is not None and loss.back_to < ended_at and began_at < loss.ended_at


def _undoes(loss: Loss, action: Action) -> bool:
    return _spans(loss, action.began_at, action.last_call_at)


def _has_stalled_send(history: History, message: Message, run: Run, read_before: float) -> bool:
    return any(
        send.read_at < read_before and loss.at < send.at < run.claimed_at
        for send in message.sends
        for loss in history.losses
    )


def _list_unrepaired_losses(history: History, violation: Violation) -> list[Loss]:
    """Return the losses after which a pause wasn't back yet when a message was claimed.

    If the relays have had enough undisturbed time to restore the pause, there are none.
    """
    assert violation.run is not None
    assert violation.control is not None
    claimed_at = violation.run.claimed_at
    restored_at = max((at for at in violation.control.restored_at if at < claimed_at), default=0.0)
    losses = [
        loss
        for loss in history.losses
        if violation.control.began_at < loss.ended_at and loss.at < claimed_at
    ]
    if not any(restored_at < loss.ended_at for loss in losses):
        return []
    ends = [loss.ended_at for loss in losses]
    ends += [period.ended_at for period in history.disturbances if period.began_at < claimed_at]
    return losses if claimed_at < max(ends) + MAX_RESTORE_SECONDS else []
