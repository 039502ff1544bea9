"""Tests that each exemption of the simulator's checker quotes the manual, and has tight bounds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from proof.simulation.checker import check
from proof.simulation.exemptions import EXEMPTIONS
from proof.simulation.history import NEVER, Disturbance, History, Loss, Run, Send
from tests.proof.simulation.histories import action, history, message, pause


class Case(NamedTuple):
    build: Callable[..., History]
    """With its defaults, returns a history to which the exemption applies."""
    outside: list[dict[str, Any]]
    """The arguments that take that history just outside the exemption."""


CASES: dict[str, Case] = {}


def case(name: str, *outside: dict[str, Any]) -> Callable[[Callable[..., History]], None]:
    def register(build: Callable[..., History]) -> None:
        CASES[name] = Case(build, list(outside))

    return register


@case(
    "action undone by an older state",
    {"back_to": 11.1},
    {"back_to": None},
    {"lost_at": 9.9},
    {"lost_at": 20.1},
    {"kind": "cancel"},
)
def _undone_action(back_to=9, lost_at=15, kind="purge"):
    return history(message("m0", 1, 20), action(kind, 10), Loss(lost_at, back_to))


@case(
    "action inside a transaction",
    {"lost_at": 9.9},
    {"lost_at": 11.1},
    {"is_atomic": False},
    {"read_at": 11.1},
    {"read_at": 11.1, "hook_failed_at": [11.1]},
    {"kind": "unschedule", "due_at": 11.1},
)
def _atomic_action(*, lost_at=10.5, read_at=10.6, kind="drop", due_at=0, **options):
    restored = message("m0", 1, 20, due_at=due_at, sends=[Send(read_at, 12, is_restore=True)])
    atomic = action(kind, 10, is_atomic=options.pop("is_atomic", True))
    return history(restored, atomic, Loss(lost_at), **options)


@case("interrupted action", {"lost_at": 9.9}, {"lost_at": 20.1}, {"until": 19.9}, {"later_at": 9.8})
def _interrupted_action(lost_at=15, until=NEVER, later_at=12):
    messages = message("m0", 1, 20), message("m1", 2, later_at)
    return history(*messages, action("purge", 10, until=until), Loss(lost_at))


@case(
    "skipped message that was moved twice",
    {"back_to": 3.1},
    {"back_to": None},
    {"moved_at": (3, 3.9)},
    {"moved_at": (4.1, 5)},
    {"moved_at": (3, 20.1)},
    {"kind": "purge"},
    {"acted_at": 1.4, "back_to": 2.5},
    {"later": [action("skip", 18.9)]},
    {"later": [Loss(19.9)]},
)
def _second_copy(back_to=2, moved_at=(3, 5), kind="skip", acted_at=10, later=()):
    moved = message("m0", 1, 20, moved_at=dict(enumerate(moved_at)))
    return history(moved, action(kind, acted_at), Loss(4, back_to), *later)


@case(
    "removed message from a stalled process",
    {"read_at": 11.1},
    {"read_at": 10.6, "lost_at": 10.5},
    {"lost_at": 9.9},
    {"sent_at": 14.9},
    {"sent_at": 20.1},
    {"task": "once"},
)
def _stalled_revival(read_at=9, lost_at=15, sent_at=16, task="plain"):
    revived = message("m0", 1, 20, task=task, sends=[Send(read_at, sent_at)])
    return history(revived, action("cancel", 10), Loss(lost_at))


@case(
    "cancelled while running during a loss", {"lost_at": 4.9}, {"lost_at": 11.1}, {"task": "once"}
)
def _running_during_loss(lost_at=8, task="plain"):
    running = message("m0", 1, Run(5, 5, 20), task=task)
    return history(running, action("cancel", 10), Loss(lost_at))


@case(
    "cancelled repeat",
    {"lost_at": 8.3},
    {"deleted_at": 7.9},
    {"lost_at": 10.5, "deleted_at": 9.9},
    {"task": "once"},
)
def _cancelled_repeat(lost_at=8, deleted_at=10.5, task="plain"):
    finished = message("m0", 1, 5, task=task, deleted_at=deleted_at)
    return history(finished, action("cancel", 10), Loss(lost_at))


@case("delayed message in an older state", {"back_to": 1.9}, {"back_to": None}, {"sent_at": 5.9})
def _delayed_in_snapshot(back_to=3, sent_at=7):
    restored = message("m0", 1, 8, sends=[Send(5, sent_at, is_restore=True)])
    return history(restored, message("m1", 2, 6, due_at=6), Loss(4, back_to))


@case(
    "stop missing on a shard that was added again",
    {"lost_at": 6.1},
    {"restored_at": [7.9]},
    {"restored_at": [], "added_at": 18.1},
    {"subject": "a"},
)
def _shard_added_again(lost_at=4, restored_at=(9,), added_at=7, subject="*"):
    stop = pause(1, is_final=True, restored_at=list(restored_at))
    stop.subject = subject
    return history(stop, Loss(lost_at), action("reshard", 5), action("reshard", added_at))


@case(
    "stop unsaved on a shard that was to be removed",
    {"lost_at": 0.9},
    {"lost_at": 2.1},
    {"until": 1.9},
    {"subject": "a"},
)
def _saved_in_part(lost_at=1.5, until=NEVER, subject="*"):
    stop = pause(1, is_final=True)
    stop.subject = subject
    return history(stop, Loss(lost_at), action("reshard", 1.2, until=until))


@case("purged while running", {"purged_at": 1.9}, {"purged_at": 7.1}, {"task": "once"})
def _purged_while_running(purged_at=4, task="plain"):
    running = message("m0", 1, Run(3, 3, 9), task=task)
    return history(running, message("m1", 6, 7, task=task), action("purge", purged_at))


@case(
    "lease lost after a request to stop",
    {"lost_at": 2.9},
    {"lost_at": 7.1},
    {"asked_at": 7.1},
    {"task": "once"},
)
def _lost_lease(asked_at=4, lost_at=6, task="plain"):
    running = message("m0", 1, Run(3, 3, 9), task=task, leased_at=3)
    request = action("cancel", asked_at, until=NEVER, is_refused=True)
    return history(running, message("m1", 6, 7, task=task), request, Loss(lost_at))


@case("waiting row left by a purge", {"sent_at": 3.9}, {"task": "once"}, {"is_restore": True})
def _left_by_purge(sent_at=6, task="timed", *, is_restore=False):
    waiting = message("m0", 1, 7, task=task, sends=[Send(1, sent_at, is_restore)])
    return history(waiting, action("purge", 4))


@case("skipped message", {"later_at": 9.9}, {"later_at": 16.1}, {"redriven_at": 20.1})
def _skipped(later_at=12, redriven_at=15):
    messages = message("m0", 1, 20), message("m1", 2, later_at)
    return history(*messages, action("skip", 10), action("redrive", redriven_at))


@case(
    "control undone by an older state",
    {"back_to": 10.2},
    {"back_to": None},
    {"claimed_at": 14.9},
    {"claimed_at": 30.1},
    {"restored_at": [15.9]},
    {"resume_at": 8.8},
    {"resume_at": 15.1},
)
def _undone_control(back_to=9, claimed_at=16, restored_at=(), resume_at=12):
    paused = pause(10, restored_at=list(restored_at))
    resumed = pause(resume_at, is_set=False, is_final=True)
    return history(message("m0", 1, claimed_at), paused, resumed, Loss(15, back_to))


@case("removal lost before it was saved", {"lost_at": 11.9}, {"lost_at": 14.1}, {"is_set": True})
def _late_save(lost_at=13, *, is_set=False):
    control = pause(12, is_set=is_set, is_final=True)
    control.saved_at = 14
    return history(control, Loss(lost_at, None))


@case(
    "new message before the controls are back",
    {"sent_at": 14.9},
    {"is_restore": True},
    {"restored_at": [39.9]},
    {"stalled_until": 24.9},
    {"stalled_from": 40.1, "stalled_until": 900},
)
def _new_message(
    *, sent_at=16, is_restore=False, restored_at=(), stalled_from=15, stalled_until=30
):
    new = message("m0", 14, 40, sends=[Send(14, sent_at, is_restore)])
    paused = pause(10, restored_at=list(restored_at))
    return history(new, paused, Loss(15), Disturbance(stalled_from, stalled_until))


@case("repeat without an acknowledgement", {"at": 4.9}, {"at": 5.3}, {"deleted_at": 19.9})
def _redelivery(at=5.1, deleted_at=21):
    repeated = message("m0", 1, 5, 20, task="plain", deleted_at=deleted_at)
    return history(repeated, Disturbance(at, at))


@case("repeat of a recent message", {"read_at": 10.1}, {"lost_at": 8.3}, {"sent_at": 20.1})
def _recent_repeat(lost_at=8, read_at=9, sent_at=9.5):
    sends = [Send(read_at, max(read_at, sent_at))]
    return history(message("m0", 1, 5, 20, task="plain", deleted_at=10, sends=sends), Loss(lost_at))


@case("repeat from a stalled process", {"read_at": 15.1}, {"sent_at": 14.9}, {"sent_at": 20.1})
def _stalled_repeat(read_at=4, sent_at=16):
    sends = [Send(read_at, sent_at)]
    return history(message("m0", 1, 5, 20, task="plain", deleted_at=10, sends=sends), Loss(15))


@case(
    "repeat from a snapshot",
    {"back_to": 1},
    {"back_to": 10.1},
    {"back_to": None},
    {"lost_at": 20.1},
)
def _snapshot_repeat(back_to=4, lost_at=15):
    return history(message("m0", 1, 5, 20, task="plain", deleted_at=10), Loss(lost_at, back_to))


@case(
    "repeat after the retention period",
    {"retention": 15.2},
    {"deleted_at": 20.2},
    {"back_to": None},
    {"back_to": 10.1},
)
def _expired_record(retention=10, deleted_at=10, back_to=4):
    repeated = message("m0", 1, 5, 20, deleted_at=deleted_at)
    return history(repeated, Loss(15, back_to), retention=retention)


@case(
    "pause lost before it was saved",
    {"lost_at": 9.9},
    {"lost_at": 11.1},
    {"restored_at": [11.9]},
    {"claimed_at": 25.6},
)
def _unsaved_pause(lost_at=10.5, claimed_at=12, restored_at=()):
    paused = pause(10, restored_at=list(restored_at))
    return history(message("m0", 1, claimed_at), paused, Loss(lost_at))


@case(
    "new message after a loss during resharding",
    {"lost_at": 9.9},
    {"until": 15.9},
    {"is_restore": True},
)
def _new_during_resharding(lost_at=11, until=20, *, is_restore=False):
    new = message("m0", 15, 16, sends=[Send(15, 15.1, is_restore)])
    resharding = action("reshard", 10, until=until)
    return history(new, pause(1, restored_at=[12]), resharding, Loss(lost_at))


@case("removal without a mirror token", {"at": 25.1}, {"lacks_token": False}, {"back_to": 5.1})
def _removal_without_token(at=11, back_to=4.9, *, lacks_token=True):
    removal = pause(at, is_set=False, saved_at=NEVER, is_final=True, lacks_token=lacks_token)
    return history(pause(1, restored_at=[5]), removal, Loss(10, back_to))


@case("superseded call after a loss", {"lost_at": 0.9}, {"lost_at": 20.1}, {"task": "merge_once"})
def _superseded(lost_at=15, task="merge"):
    return history(message("m0", 1, 20, task=task), message("m1", 2, 5, task=task), Loss(lost_at))


@case(
    "old call supersedes before the loss is detected",
    {"detected_at": 16.9},
    {"sent_at": 14.9},
    {"read_at": 15.1},
    {"read_at": -43.6},
    {"task": "merge_once"},
)
def _superseded_by_repeat(detected_at=18, read_at=1, sent_at=16.5, task="merge"):
    older = message("m0", 1, 17, task=task, sends=[Send(read_at, sent_at)])
    stall = Disturbance(read_at, sent_at)
    return history(
        older, message("m1", 16, task=task), stall, Loss(15), loss_detected_at=[detected_at]
    )


@pytest.mark.parametrize("name", [exemption.name for exemption in EXEMPTIONS])
def test_exemption_applies_inside_its_bounds(name: str) -> None:
    assert check(CASES[name].build()) == ([], {name})


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        pytest.param(name, arguments, id=f"{name}: {arguments}")
        for name, (_build, outside) in CASES.items()
        for arguments in outside
    ],
)
def test_history_just_outside_the_bounds_is_a_violation(name: str, arguments: dict) -> None:
    violations = check(CASES[name].build(**arguments)).violations

    assert [violation for violation in violations if violation.kind != "late"]
