"""Perform operators' actions through the public API, and record what they reported."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace

from django.db import Error, transaction

from groupqueue import DeadLetterFilter, get_queue
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.rate_limits import parse_rate
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.durable import provenances
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.tasks import cancel
from groupqueue.transport.connections import get_transport
from groupqueue.transport.flows import perform_flow
from proof.simulation import controls
from proof.simulation.history import NEVER, Action, Control, Message
from proof.simulation.scheduler import get_actor
from proof.simulation.seams.clock import to_datetime
from proof.simulation.steps import RATE_PREFIX, TOPIC, WHOLE_QUEUE, Operate
from proof.simulation.world import World

MAX_ATTEMPTS = 3
RETRY_SECONDS = 0.5
PAUSED_TOPIC = "proof.simulation.tasks.once"


class Operator:
    """Performs one action. After an error it repeats the action, as the manual says."""

    def __init__(self, world: World, step: Operate) -> None:
        self._world = world
        self._step = step
        self._queue = get_queue()

    def run(self) -> None:
        with self._world.tolerate_faults():
            getattr(self, f"_{self._step.action}")()

    def _cancel(self) -> None:
        if message := self._get_message():
            self._act(lambda: cancel(message.id), targets=[message])

    def _unschedule(self) -> None:
        if message := self._get_message():
            self._act(lambda: self._queue.cancel(message.id), targets=[message])

    def _reschedule(self) -> None:
        if message := self._get_message():
            due_at = self._world.scheduler.now + self._step.value
            eta = to_datetime(due_at)
            message.is_rescheduled = True
            self._act(
                lambda: self._queue.reschedule(message.id, eta=eta),
                targets=[message],
                due_at=due_at,
            )

    def _purge(self) -> None:
        group = self._step.subject
        targets = [
            message
            for message in self._world.history.messages.values()
            if message.group == group and message.committed_at < NEVER and not message.due_at
        ]
        self._act(lambda: self._queue.purge(group) >= 0, targets=targets, group=group)

    def _skip(self) -> None:
        group = self._step.subject
        for head in self._queue.peek(group, limit=1).messages:
            targets = self._world.find_messages(head.id)
            self._act(lambda id=head.id: self._queue.skip(group, id) == "ok", targets=targets)  # type: ignore[misc]

    def _redrive(self) -> None:
        self._act(lambda: self._queue.redrive(to_tail=bool(self._step.value)) > 0, targets=[])

    def _drop(self) -> None:
        for letter in self._queue.dead_letters().letters[:1]:
            [message] = self._world.find_messages(letter.message.id)
            selection = DeadLetterFilter(entries=(letter.entry,))
            self._act(lambda only=selection: self._queue.drop(only) > 0, targets=[message])  # type: ignore[misc]

    def _retry(self) -> None:
        self._queue.retry(self._step.subject)

    def _pause(self) -> None:
        subject = self._step.subject
        previous = self._get_control()
        is_saved = previous and previous.is_set and previous.saved_at < NEVER
        if is_saved and not subject.startswith(RATE_PREFIX):  # Only a rate limit can be replaced.
            return
        control = self._add_control(is_set=True)
        if subject == WHOLE_QUEUE:
            has_changed = self._queue.stop(control.mark)
        elif subject == TOPIC:
            has_changed = self._queue.pause_topic(PAUSED_TOPIC, control.mark)
        elif subject.startswith(RATE_PREFIX):
            rate = f"{100 + len(self._world.history.controls)}/s"
            control.mark = str(parse_rate(rate).interval_us)
            self._queue.set_rate(rate, subject.removeprefix(RATE_PREFIX))
            has_changed = True
        else:
            has_changed = self._queue.pause(subject, control.mark)
        self._finish_control(control, is_observable=has_changed)

    def _resume(self) -> None:
        subject = self._step.subject
        previous = self._get_control()
        control = self._add_control(is_set=False)
        control.lacks_token = controls.lacks_token(self._world)
        if subject == WHOLE_QUEUE:
            has_changed = self._queue.start()
        elif subject == TOPIC:
            has_changed = self._queue.resume_topic(PAUSED_TOPIC)
        elif subject.startswith(RATE_PREFIX):
            has_changed = bool(self._queue.set_rate(None, subject.removeprefix(RATE_PREFIX)))
        else:
            has_changed = self._queue.resume(subject)
        # The removal is saved when the control leaves the mirror, so it has to be there now.
        is_mirrored = previous and previous.is_set and controls.is_mirrored(self._world, previous)
        self._finish_control(control, is_observable=bool(has_changed and is_mirrored))

    def _reshard(self) -> None:
        self._world.shard_count = self._step.value
        self._act(lambda: reshard(self._step.value, allow_previous=True), targets=[])

    def _load(self) -> None:
        """Turn the database into another environment's dump, so that nothing may be restored."""
        world = self._world
        inherited = world.find_messages(" ".join(world.database.list_message_ids()))
        self._act(world.database.replace_provenance, targets=inherited)
        for subject in [control.subject for control in world.history.controls]:
            self._step = replace(self._step, subject=subject)
            removal = self._add_control(is_set=False)
            removal.returned_at = removal.saved_at = world.scheduler.tick()

    def _discard(self) -> None:
        """Do what `group_queues kept-rows discard` does."""
        rows = KeptRows(self._queue.name, "default")
        if inherited := self._queue.run(provenances.find_discardable(rows, is_all=False)):
            provenances.discard(rows, inherited)

    def _act(
        self,
        attempt: Callable[[], bool],
        *,
        targets: list[Message],
        group: str = "",
        due_at: float = 0.0,
    ) -> None:
        """Perform and record an action. `attempt` returns whether it has succeeded."""
        world = self._world
        scheduler = world.scheduler
        names = [message.name for message in targets]
        is_atomic = self._step.transaction == "commit"
        action = Action(self._step.action, scheduler.tick(), names, group, due_at=due_at)
        action.is_atomic = is_atomic
        world.history.actions.append(action)

        def record_call() -> None:
            action.last_call_at = scheduler.now

        get_actor().on_redis_call = record_call
        for number in range(MAX_ATTEMPTS):
            try:
                with transaction.atomic() if is_atomic else contextlib.nullcontext():
                    has_succeeded = attempt()
            except (GroupQueueError, Error) as error:
                world.note(f"{action.kind} raised {error!r}")
                world.verify_cause(error)
                world.database.disconnect(lambda actor: actor is get_actor())
                transaction.get_connection().close()
                scheduler.sleep(RETRY_SECONDS)
                continue
            world.note(f"{action.kind} returned {has_succeeded}")
            world.counts[f"{action.kind} succeeded"] += has_succeeded
            if has_succeeded:
                action.returned_at = scheduler.tick()
            # If the transport resends these, they don't count what the first call has done.
            may_be_resent = action.kind in ("drop", "redrive") and any(
                action.began_at < period.ended_at for period in world.history.disturbances
            )
            action.is_refused = not has_succeeded and number == 0 and not may_be_resent
            return

    def _get_message(self) -> Message | None:
        message = self._world.history.messages.get(self._step.subject)
        if message is None or message.committed_at == NEVER:
            self._world.missed.append(f"{self._step.subject} wasn't committed in time")
            return None
        return message

    def _get_control(self) -> Control | None:
        newest_first = reversed(self._world.history.controls)
        return next(
            (control for control in newest_first if control.subject == self._step.subject), None
        )

    def _add_control(self, *, is_set: bool) -> Control:
        now = self._world.scheduler.tick()
        if previous := self._get_control():
            previous.replaced_at = now
        mark = f"since {now:.5f}."
        control = Control(self._step.subject, is_set, now, mark=mark)
        self._world.history.controls.append(control)
        get_actor().on_redis_call = lambda: self._record_control_call(control)
        return control

    def _record_control_call(self, control: Control) -> None:
        """A call that arrives after a newer action makes that action's outcome unknown."""
        latest = self._get_control()
        if latest is not None and latest is not control:
            latest.replaced_at = self._world.scheduler.now

    def _finish_control(self, control: Control, *, is_observable: bool) -> None:
        self._world.note(f"{self._step.action} returned")
        if is_observable:
            control.returned_at = self._world.scheduler.tick()


def reshard(count: int, *, allow_previous: bool) -> bool:
    """Do what `group_queues reshard --leftovers=discard` does."""
    resharding = Resharding(get_queue().shards, count, report=World.current.note)
    flow = resharding.flow(allow_previous=allow_previous, leftovers="discard")
    perform_flow(flow, get_transport().perform)
    return True
