"""Build the simulator's histories by hand. Every message is in the group "a"."""

from __future__ import annotations

from typing import Any

from proof.simulation.history import (
    NEVER,
    Action,
    Control,
    Disturbance,
    History,
    Loss,
    Message,
    Run,
    Send,
)

RUN_SECONDS = 0.1


def message(name: str, at: float, *runs: float | Run, task: str = "once", **fields: Any) -> Message:
    """Return a call that is committed and sent at once, and takes effect when it's claimed."""
    defaults = {"committed_at": at, "sends": [Send(at, at + 0.01)]}
    effects = [
        run if isinstance(run, Run) else Run(run, run, run + RUN_SECONDS, reported_at=run + 0.2)
        for run in runs
    ]
    return Message(name, "a", task, at, at, runs=effects, **defaults | fields)


def action(kind: str, at: float, *, until: float | None = None, **fields: Any) -> Action:
    """Return an action on m0 that succeeds after a second, or at `until`."""
    returned_at = at + 1 if until is None else until
    last_call_at = returned_at if returned_at < NEVER else at + 1
    return Action(kind, at, ["m0"], "a", last_call_at, returned_at, **fields)


def pause(at: float, **fields: Any) -> Control:
    """Return a pause that is saved a second after it was set."""
    defaults = {"is_set": True, "returned_at": at + 0.1, "saved_at": at + 1}
    return Control("a", began_at=at, **defaults | fields)


def history(*events: Message | Action | Control | Loss | Disturbance, **fields: Any) -> History:
    """Return a history of these events."""
    return History(
        messages={event.name: event for event in events if isinstance(event, Message)},
        actions=[event for event in events if isinstance(event, Action)],
        controls=[event for event in events if isinstance(event, Control)],
        losses=[event for event in events if isinstance(event, Loss)],
        disturbances=[event for event in events if isinstance(event, Disturbance)],
        **fields,
    )
