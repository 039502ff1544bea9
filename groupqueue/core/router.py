"""How does a call find its shard, also while the number of shards changes?

A process goes by its setting, and each call says so. A shard whose layout is another one refuses
the call. Then the process learns the layout and calls again, unless its setting is out of date.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple, TypeVar, cast

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.keys import DEFAULT_PREFIX, shard_prefix
from groupqueue.core.messages import Envelope
from groupqueue.core.topology import GroupMigrating, Layout, MessagesMigrating
from groupqueue.exceptions import (
    GroupQueueError,
    ServerOutOfMemory,
    ServerRefused,
    ServerUnavailable,
    WrongKeyType,
    WrongShards,
)

T = TypeVar("T")
ShardOperation = Callable[[str], ScriptCall[T] | Flow[T]]
"""Describes what to do in a shard, given its prefix. It is asked again after a refusal."""

# A group that moves refuses calls for some ms, or a second if the move is broken off.
PAUSE_SECONDS, MAX_REJECTIONS = 0.01, 300
_OF_A_SERVER = (ServerOutOfMemory, ServerRefused, ServerUnavailable, WrongKeyType)


class Batch(NamedTuple):
    """Messages that are to be published in one shard."""

    prefix: str
    route: tuple[str, ...]
    envelopes: Sequence[Envelope]


class Shards:
    """The shards of a queue, as a process knows them. Its flows raise WrongShards."""

    def __init__(self, queue: str, setting: int = 1, *, prefix: str = DEFAULT_PREFIX) -> None:
        self.queue = queue
        self.setting = setting
        self.layout = Layout(setting)
        self._stem = shard_prefix(queue, prefix=prefix).removesuffix("0}")

    def prefix(self, shard: int) -> str:
        """Return what the keys of a shard begin with."""
        return f"{self._stem}{shard}}}"

    def number(self, prefix: str) -> int:
        """Return which shard has a prefix."""
        return int(prefix[len(self._stem) : -1])

    @property
    def prefixes(self) -> list[str]:
        """The prefixes of all shards that may have groups."""
        return [self.prefix(shard) for shard in range(self.layout.in_use)]

    @property
    def reshard_command(self) -> str:
        """The command that finishes a change, and moves groups to where they belong."""
        return self.command_for(self.layout.shards, allow_former=self.layout.is_changing)

    def command_for(self, shards: int, *, allow_former: bool = True) -> str:
        """Return a reshard command to suggest; by default one that locks no process out."""
        command = f"manage.py group_queues reshard --to {shards}"
        return f"{command}{' --allow-former' * allow_former} --queue {self.queue}"

    def at(self, shard: int, make: ShardOperation[T]) -> Flow[T]:
        """Do something in one shard."""
        return self._learning(lambda layout: self._routed(shard, make, layout))

    def each(self, make: ShardOperation[T]) -> Flow[list[T]]:
        """Do something in every shard; return the results in the shards' order."""
        results: list[T] = []
        while len(results) < self.layout.in_use:
            results.append((yield from self.at(len(results), make)))
        return results

    def of_group(self, group: str, make: ShardOperation[T], *, adds: bool = False) -> Flow[T]:
        """Do something in the shard that has a group; wait while it is between two.

        What only `adds` to the group waits no longer than a publish.
        """
        about = f"+{group}" if adds else f"#{group}"

        def attempt(layout: Layout) -> Flow[T]:
            has_left = False
            for _ in range(MAX_REJECTIONS):
                shard = layout.shard_of(group, has_left=has_left)
                try:
                    return (yield from self._routed(shard, make, layout, about))
                except GroupMigrating as refusal:
                    has_left |= refusal.has_left
                    if not refusal.has_left:
                        yield PAUSE_SECONDS
            raise self._under_way(f"group {group!r}")

        return self._learning(attempt)

    def of_groups(
        self, groups: Sequence[str], make: Callable[[str, list[int]], Flow[Sequence[T]]]
    ) -> Flow[list[T]]:
        """Have one result for each group, in their order, with as few calls as can be.

        `make` is given a shard's prefix and the numbers of its groups in the sequence.
        """
        results: dict[int, T] = {}

        def attempt(layout: Layout) -> Flow[list[T]]:
            together: dict[int, list[int]] = {}
            for number, group in enumerate(groups):
                if number not in results:
                    key = number if layout.is_changing else layout.shard_of(group)
                    together.setdefault(key, []).append(number)
            for key, numbers in together.items():

                def ask(prefix: str, numbers: list[int] = numbers) -> Flow[Sequence[T]]:
                    return make(prefix, numbers)

                if layout.is_changing:
                    found = yield from self.of_group(groups[key], ask)
                else:
                    found = yield from self._routed(key, ask, layout)
                results.update(zip(numbers, found, strict=True))
            return [results[number] for number in range(len(groups))]

        return self._learning(attempt)

    def of_message(
        self, message_id: str, make: ShardOperation[T], is_found: Callable[[T], bool]
    ) -> Flow[T]:
        """Ask shard after shard for a message, the likeliest first; return the last answer."""

        def attempt(layout: Layout) -> Flow[T]:
            # Twice around, as the message may move to a shard that was asked before.
            steps = layout.in_use * (2 if layout.is_changing else 1)
            first, step = layout.shard_of(message_id), 0
            for _ in range(steps + MAX_REJECTIONS):
                try:
                    answer = yield from self._routed((first + step) % layout.in_use, make, layout)
                except GroupMigrating:
                    yield PAUSE_SECONDS
                    continue
                step += 1
                if is_found(answer) or step == steps:
                    return answer
            raise self._under_way(f"message {message_id}")

        calls.validate_string(message_id, "a message's id")
        return self._learning(attempt)

    def spread(self, envelopes: Sequence[Envelope]) -> Generator[Any, Any, None]:
        """Have messages published: a flow that also yields a Batch for each shard."""
        unsent = envelopes

        def attempt(layout: Layout) -> Generator[Any, Any, None]:
            nonlocal unsent
            left: set[str] = set()
            for _ in range(len(unsent) + MAX_REJECTIONS):
                sent: list[Envelope] = []
                try:
                    for batch in self._batches(layout, unsent, left):
                        yield batch
                        sent += batch.envelopes
                    return
                except MessagesMigrating as refusal:
                    left |= refusal.left
                    if not refusal.left:
                        yield PAUSE_SECONDS
                finally:
                    if len(sent) < len(unsent):
                        done = {each.id for each in sent}
                        unsent = [each for each in unsent if each.id not in done]
            raise self._under_way("nothing was stored for a group that")

        return self._learning(attempt)

    def learn(self, refusal: WrongShards | None = None) -> Flow[Layout]:
        """Take on the queue's layout; a queue that was never used gets that of the setting.

        Shard 0 and the shard that has refused a call end with the newer one of their layouts.
        If shard 0 is unavailable, a newer layout from the refusal is used: every shard checks it.
        """
        theirs = refusal.stored if refusal else ""
        first = Layout(self.setting, version=1).stored if self.setting > 1 else ""
        offered = Layout.read(theirs)
        is_newer = offered.version > self.layout.version
        is_usable = is_newer and self.setting in (offered.shards, offered.former)
        call = _unconfirmed(calls.layout(self.prefix(0), theirs, if_unused=first))
        try:
            layout = yield dataclasses.replace(call, patient=not is_usable)
        except ServerUnavailable:
            if not is_usable:
                raise
            layout = offered
        if refusal and refusal.shard and layout.stored != theirs:
            yield _unconfirmed(calls.layout(self.prefix(refusal.shard), layout.stored))
        if self.setting not in (layout.shards, layout.former):
            raise WrongShards(
                f"GROUPQUEUE[{self.queue!r}]['SHARDS'] is {self.setting} in this process, but the"
                f" queue has {layout.shards}: set it to {layout.shards} and start the process"
                f" anew, or change the queue by `{self.command_for(self.setting)}`"
            )
        self.layout = layout
        return self.layout

    def refuse_while_changing(self, what: str) -> None:
        """Raise ServerUnavailable while groups move; to be called in a `ShardOperation`."""
        if self.layout.is_changing:
            raise self._under_way(f"{what} has to wait: a part of the queue")

    def _learning(self, attempt: Callable[[Layout], Flow[T]]) -> Flow[T]:
        for _ in range(MAX_REJECTIONS):
            try:
                return (yield from attempt(self.layout))
            except WrongShards as refusal:
                yield from self.learn(refusal)
        return (yield from attempt(self.layout))

    def _routed(
        self, shard: int, make: ShardOperation[T], layout: Layout, about: str = "#"
    ) -> Flow[T]:
        """Have each call of a flow say why it goes to this shard."""
        prefix = self.prefix(shard)
        route = (_route(prefix, layout), calls.encode_name(f"{prefix}:{about}"))
        made = make(prefix)
        flow = _alone(made) if isinstance(made, ScriptCall) else made
        try:
            step = next(flow)
            while True:
                if isinstance(step, ScriptCall):
                    step = dataclasses.replace(step, route=route)
                try:
                    answer = yield step
                except (WrongShards, GroupMigrating):
                    raise
                except GroupQueueError as error:
                    if layout.in_use > 1 and isinstance(error, _OF_A_SERVER):
                        error.args = (f"shard {shard}: {error}",)
                    step = flow.throw(error)
                else:
                    step = flow.send(answer)
        except StopIteration as end:
            return cast(T, end.value)

    def _batches(
        self, layout: Layout, envelopes: Sequence[Envelope], left: set[str]
    ) -> list[Batch]:
        """Sort messages by shard; those that have left theirs come last, as more may follow."""
        if layout.is_single:
            return [Batch(self.prefix(0), (), envelopes)]
        together: dict[tuple[bool, str], list[Envelope]] = {}
        for envelope in envelopes:
            has_left = envelope.id in left
            prefix = self.prefix(layout.shard_of(envelope.group, has_left=has_left))
            together.setdefault((has_left, prefix), []).append(envelope)
        return [
            Batch(prefix, (_route(prefix, layout),), together[has_left, prefix])
            for has_left, prefix in sorted(together, key=lambda key: key[0])
        ]

    def _under_way(self, what: str) -> ServerUnavailable:
        return ServerUnavailable(
            f"{what} is on its way to another shard. Try again; if the move was broken off, run"
            f" `{self.reshard_command}`"
        )


def _route(prefix: str, layout: Layout) -> str:
    return f"{prefix}:#{layout.text}"


def _unconfirmed(call: ScriptCall[T]) -> ScriptCall[T]:
    """Learning must not depend on replicas: a layout that is lost is passed on again."""
    return dataclasses.replace(call, confirmed=False)


def _alone(call: ScriptCall[T]) -> Flow[T]:
    return cast(T, (yield call))
