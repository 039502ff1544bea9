"""What is published, and what was its outcome? `python -m proof.soak.publisher NAME` does it."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

import django
from django.db import transaction

from groupqueue import Outgoing, apublish, apublish_many, publish, publish_many, publishing
from groupqueue.core.identifiers import new_id
from groupqueue.core.topology import colocate_id
from groupqueue.exceptions import (
    GroupFull,
    GroupQueueError,
    InvalidMessage,
    PartlyPublished,
    ServerOutOfMemory,
)
from groupqueue.transport.errors import NotReached
from proof.event_log import Recorder
from proof.soak.config import Ending, Plan, current_plan
from proof.soak.workload import Call, Message, calls, steady

# What was refused in so many words, so that nothing is stored.
REFUSED = (GroupFull, InvalidMessage, ServerOutOfMemory)
# A server that is away is asked again after this time.
PAUSE_SECONDS = 0.2


class Publisher:
    """Publishes what the seed says, at a bounded rate, and writes down each outcome."""

    def __init__(self, plan: Plan, name: str, ending: Ending) -> None:
        self._plan = plan
        self._ending = ending
        self._is_async = name.endswith("1")
        # One that was killed does not begin anew.
        life = len(list(plan.records.glob(f"{name}-*.jsonl")))
        self._name = f"{name}-{life}"
        self._recorder = Recorder(plan.records / f"{self._name}.jsonl")
        self._loop = asyncio.Runner()
        # What is to be treated badly and was refused: without it a run would lack a fate.
        self._owed: deque[Message] = deque()

    def run(self) -> None:
        """Publish until told to end, after the call that is under way then."""
        started, sent = time.monotonic(), 0
        with self._loop:
            for call in calls(self._plan.seed, self._name):
                if self._owed:
                    self._publish(Call("one", [self._owed.popleft()]))
                self._publish(call)
                sent += len(call.messages)
                ahead = started + sent / self._plan.rate - time.monotonic()
                if ahead < -1:  # what an outage has cost is not made up for
                    started -= ahead
                if self._ending.wait(ahead):
                    return

    def _publish(self, call: Call) -> None:
        if self._plan.is_steady:
            call = steady(call, is_async=self._is_async)
        repeats = 2 if call.messages[0].options.get("dedup_key") else 1
        for _ in range(repeats):
            identifiers = [self._new_id(message) for message in call.messages]
            self._note("invoke", call.messages, identifiers, way=call.way)
            try:
                stored = self._send(call, identifiers)
            except GroupQueueError as error:
                self._note_error(call.messages, identifiers, error)
            else:
                for message, identifier, first in zip(
                    call.messages, identifiers, stored, strict=True
                ):
                    # A duplicate is not stored: there is nothing to be found under its own id.
                    phase = "ok" if first == identifier else "fail"
                    self._note(phase, [message], [identifier], stored_as=first)

    def _new_id(self, message: Message) -> str:
        """Return an id that leads to the message's shard already, so that publishing keeps it."""
        name = message.group or message.options.get("dedup_key")
        return colocate_id(new_id(), name) if name else new_id()

    def _send(self, call: Call, identifiers: Sequence[str]) -> list[str]:
        """Publish messages under these ids; return the ids that they are stored under."""
        # What is published is written down before, and that takes its id.
        publishing.new_id = iter(identifiers).__next__  # type: ignore[attr-defined]
        queue, outgoing = self._plan.queue, [_outgoing(message) for message in call.messages]
        first = outgoing[0]
        single: dict[str, Any] = {
            "group": first.group,
            "queue": queue,
            **call.messages[0].options,
        }
        match call.way:
            case "one":
                return [publish(first.topic, first.payload, **single)]
            case "many":
                return publish_many(outgoing, queue=queue)
            case "async one":
                return [self._loop.run(apublish(first.topic, first.payload, **single))]
            case "async many":
                return self._loop.run(apublish_many(outgoing, queue=queue))
            case _:
                with transaction.atomic():
                    return [publish_many([each], queue=queue)[0] for each in outgoing]

    def _note_error(
        self, messages: Sequence[Message], identifiers: Sequence[str], error: GroupQueueError
    ) -> None:
        if isinstance(error, PartlyPublished):
            # A note says that no replica has confirmed some of them.
            phase = "unknown" if hasattr(error, "__notes__") else "ok"
            for number in error.stored:
                self._note(phase, [messages[number]], [identifiers[number]])
            rest = [number for number in range(len(messages)) if number not in error.stored]
            messages, identifiers = [messages[n] for n in rest], [identifiers[n] for n in rest]
            error = error.__cause__
        told = f"{type(error).__name__}: {error}"[:200]
        is_refused = isinstance(error, REFUSED) or isinstance(error.__cause__, NotReached)
        self._note("fail" if is_refused else "unknown", messages, identifiers, error=told)
        self._owed += [message for message in messages if message.times]
        if not isinstance(error, GroupFull):
            self._ending.wait(PAUSE_SECONDS)

    def _note(
        self, phase: Any, messages: Sequence[Message], identifiers: Sequence[str], **more: Any
    ) -> None:
        for message, identifier in zip(messages, identifiers, strict=True):
            self._recorder.write(
                "publish",
                phase=phase,
                id=identifier,
                group=message.group or identifier,
                queue=self._plan.queue,
                **more,
            )


def _outgoing(message: Message) -> Outgoing:
    payload = {"fate": message.fate, "times": message.times}
    return Outgoing(message.topic, payload, group=message.group, **message.options)


def main(name: str) -> None:
    """Publish until told to stop."""
    django.setup()
    plan = current_plan()
    if plan is None:
        raise SystemExit("a publisher is started by the soak, with a plan")
    Publisher(plan, name, Ending()).run()


if __name__ == "__main__":
    main(sys.argv[1])
