"""Route calls to shards, including during resharding.

Each call carries the shard layout that was used to route it, initially derived from the SHARDS
setting. A shard with a different layout rejects the call. The process then refreshes its layout and
retries, unless its setting is out of date.

This routing information, the *route*, is passed as the names of keys that don't exist:

    <prefix>:#<layout>   The caller's `Layout.text`.
    <prefix>:#<group>    The call's subject. The group is empty if the call isn't about a group, and
                         "+" replaces "#" if the call only appends to the group. A publish omits
                         this key, because its arguments name the groups.

During resharding, a call goes to its group's old shard first. That shard serves the call, or
replies that the group is in transit (wait and retry) or has left (use the new shard). The shard's
side of this protocol is in lua/sharding/_routing.lua.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.keys import DEFAULT_PREFIX, shard_prefix
from groupqueue.core.messages import Envelope
from groupqueue.core.shard_layout import GroupMigrating, Layout, MessagesMigrating
from groupqueue.core.validators import validate_string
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
"""Builds a call or flow from a shard's prefix. Called again if the shard rejects the call."""

# A migrating group rejects calls for a few milliseconds, or a second if resharding is interrupted.
RETRY_DELAY_SECONDS = 0.01
MAX_REJECTIONS = 300
_NO_GROUP = "#"  # The subject of a call that isn't about a particular group.
_SERVER_ERRORS = (ServerOutOfMemory, ServerRefused, ServerUnavailable, WrongKeyType)


class Batch(NamedTuple):
    """Messages to publish to one shard."""

    prefix: str
    route: tuple[str, ...]
    envelopes: Sequence[Envelope]


class Shards:
    """A process's view of a queue's shards.

    The flows that it builds raise WrongShards if the SHARDS setting is out of date, or if the
    shards have conflicting layouts.
    """

    def __init__(self, queue: str, setting: int = 1, *, prefix: str = DEFAULT_PREFIX) -> None:
        self.queue = queue
        self.setting = setting
        """This process's SHARDS setting, which may differ from the queue's shard count."""
        self.layout = Layout(setting)
        """The last known layout. Any call, in any thread, may replace it."""
        self._prefix_base = shard_prefix(queue, prefix=prefix).removesuffix("0}")
        """What precedes the shard number in a prefix such as "gq:{default:0}"."""

    def prefix(self, shard: int) -> str:
        """Return a shard's key prefix."""
        return f"{self._prefix_base}{shard}}}"

    def number(self, prefix: str) -> int:
        """Return the shard number for a key prefix."""
        return int(prefix[len(self._prefix_base) : -1])

    @property
    def prefixes(self) -> list[str]:
        """The prefixes of all shards that may have groups."""
        return [self.prefix(shard) for shard in range(self.layout.in_use)]

    @property
    def reshard_command(self) -> str:
        """The command that completes resharding and moves any misplaced groups."""
        return self.command_for(self.layout.shards, allow_previous=self.layout.is_changing)

    def command_for(self, shards: int, *, allow_previous: bool = True) -> str:
        """Return the command line that reshards the queue, for use in errors and hints.

        By default it includes --allow-previous, so processes with the old shard count keep working.
        """
        command = f"manage.py group_queues reshard --to {shards}"
        if allow_previous:
            command += " --allow-previous"
        return f"{command} --queue {self.queue}"

    def route(self, prefix: str) -> tuple[str, str]:
        """Return the routing keys for a call that isn't about a particular group."""
        return _route_key(prefix, self.layout), f"{prefix}:{_NO_GROUP}"

    def at(self, shard: int, make: ShardOperation[T]) -> Flow[T]:
        """Run an operation on one shard."""
        return self._retry_on_layout_change(lambda layout: self._run_routed(shard, make, layout))

    def each(self, make: ShardOperation[T]) -> Flow[list[T]]:
        """Run an operation on every shard and return the results in shard order."""
        results: list[T] = []
        shard = 0
        while shard < self.layout.in_use:  # Each call may reveal a new shard count.
            result = yield from self.at(shard, make)
            results.append(result)
            shard += 1
        return results

    def broadcast(self, make: ShardOperation[T], *, fail_fast: bool) -> Flow[list[T]]:
        """Apply a change to all shards.

        If a shard is unavailable, ServerUnavailable is raised. Without `fail_fast`, the change is
        first applied to all the other shards.
        """
        results: list[T] = []
        errors: list[ServerUnavailable] = []
        shard = 0
        while shard < self.layout.in_use:  # Each call may reveal a new shard count.
            try:
                result = yield from self.at(shard, make)
            except ServerUnavailable as error:
                errors.append(error)
                if fail_fast:
                    break
            else:
                results.append(result)
            shard += 1
        if errors and results:
            progress = (
                f"the change was applied to only {len(results)} of {self.layout.in_use} shards"
            )
            raise ServerUnavailable(f"{progress}; try again. Cause: {errors[0]}") from errors[0]
        if errors:
            raise errors[0]
        return results

    def run_for_group(
        self, group: str, make: ShardOperation[T], *, append_only: bool = False
    ) -> Flow[T]:
        """Run an operation on a group's shard, waiting if the group is being migrated.

        Pass `append_only=True` if the operation only appends to the group. Like a publish, it then
        spends less time waiting for a migration than other operations do.
        """
        subject = f"+{group}" if append_only else f"#{group}"

        def attempt(layout: Layout) -> Flow[T]:
            has_left = False
            for _ in range(MAX_REJECTIONS):
                shard = layout.shard_of(group, has_left=has_left)
                try:
                    return (yield from self._run_routed(shard, make, layout, subject))
                except GroupMigrating as error:
                    if error.has_left:
                        has_left = True
                    else:
                        yield RETRY_DELAY_SECONDS
            raise self._resharding_error(f"group {group!r} is being moved to another shard")

        return self._retry_on_layout_change(attempt)

    def run_for_groups(
        self, groups: Sequence[str], make: Callable[[str, list[int]], Flow[Sequence[T]]]
    ) -> Flow[list[T]]:
        """Return one result per group, in order, batching the calls by shard.

        `make` receives a shard's prefix and the indexes in `groups` that belong to that shard.
        """
        results: dict[int, T] = {}  # Outlives an attempt, so that finished groups aren't repeated.

        def operate_on(indexes: list[int], prefix: str) -> Flow[Sequence[T]]:
            return make(prefix, indexes)

        def attempt(layout: Layout) -> Flow[list[T]]:
            pending = [index for index in range(len(groups)) if index not in results]
            if layout.is_changing:
                # Each group may be redirected separately, so the calls can't be batched.
                for index in pending:
                    operation = partial(operate_on, [index])
                    [result] = yield from self.run_for_group(groups[index], operation)
                    results[index] = result
            else:
                indexes_by_shard: dict[int, list[int]] = {}
                for index in pending:
                    indexes_by_shard.setdefault(layout.shard_of(groups[index]), []).append(index)
                for shard, indexes in indexes_by_shard.items():
                    operation = partial(operate_on, indexes)
                    shard_results = yield from self._run_routed(shard, operation, layout)
                    results.update(zip(indexes, shard_results, strict=True))
            return [results[index] for index in range(len(groups))]

        return self._retry_on_layout_change(attempt)

    def run_for_message(
        self, message_id: str, make: ShardOperation[T], is_found: Callable[[T], bool]
    ) -> Flow[T]:
        """Run an operation on each shard in turn until the message is found.

        Start with the shard that the id maps to, and return the result from the last shard tried.
        """

        def attempt(layout: Layout) -> Flow[T]:
            # Make two passes while resharding: the message may move to a shard already visited.
            passes = 2 if layout.is_changing else 1
            max_visits = passes * layout.in_use
            first_shard = layout.shard_of(message_id)
            visits = 0
            for _ in range(max_visits + MAX_REJECTIONS):
                shard = (first_shard + visits) % layout.in_use
                try:
                    result = yield from self._run_routed(shard, make, layout)
                except GroupMigrating:
                    yield RETRY_DELAY_SECONDS
                    continue
                visits += 1
                if is_found(result) or visits == max_visits:
                    return result
            raise self._resharding_error(f"message {message_id} is being moved to another shard")

        validate_string("message_id", message_id)
        return self._retry_on_layout_change(attempt)

    def spread(self, envelopes: Sequence[Envelope]) -> Generator[Any, Any, None]:
        """Return a flow that publishes messages to their shards.

        The flow yields a Batch for each shard, in addition to ordinary script calls. The caller
        publishes each batch, and throws any error into the flow.
        """
        unsent = envelopes

        def attempt(layout: Layout) -> Generator[Any, Any, None]:
            nonlocal unsent
            migrated_ids: set[str] = set()
            # Besides the waits, each message may need one redirect to its new shard.
            for _ in range(len(unsent) + MAX_REJECTIONS):
                sent: list[Envelope] = []
                try:
                    for batch in self._split_by_shard(layout, unsent, migrated_ids):
                        yield batch
                        sent += batch.envelopes
                    return
                except MessagesMigrating as error:
                    if error.left:
                        migrated_ids |= error.left
                    else:
                        yield RETRY_DELAY_SECONDS
                finally:
                    # A retry must skip the stored batches, also if it follows a layout change.
                    if len(sent) < len(unsent):
                        sent_ids = {envelope.id for envelope in sent}
                        unsent = [envelope for envelope in unsent if envelope.id not in sent_ids]
            raise self._resharding_error(
                "cannot publish to a group that is being moved to another shard"
            )

        return self._retry_on_layout_change(attempt)

    def refresh_layout(self, rejection: WrongShards | None = None) -> Flow[Layout]:
        """Refresh the shard layout. An unused queue is initialized from the SHARDS setting.

        If a shard has rejected a call, its layout is compared with that of shard 0, and the newer
        one is stored on both. If neither is newer, a retry can't succeed, so WrongShards is raised.

        If shard 0 is unavailable, the rejecting shard's layout is used if it is newer than the one
        this process has. That is safe because shards reject calls routed with the wrong layout.
        """
        reported = rejection.stored if rejection else ""
        # A queue that has only ever had one shard stores no layout.
        initial = Layout(self.setting, version=1).stored if self.setting > 1 else ""
        reported_layout = Layout.read(reported)
        is_newer = reported_layout.version > self.layout.version
        is_usable = is_newer and reported_layout.allows(self.setting)
        call = _unconfirmed(calls.sharding.layout(self.prefix(0), reported, if_unused=initial))
        try:
            layout = yield dataclasses.replace(call, fail_fast=is_usable)
        except ServerUnavailable:
            if not is_usable:
                raise
            layout = reported_layout
        is_tied = False
        if rejection and rejection.shard != 0 and layout.stored != reported:
            # The rejecting shard is behind shard 0, and would reject the retry too.
            update = calls.sharding.layout(self.prefix(rejection.shard), layout.stored)
            is_tied = layout.is_tied_with((yield _unconfirmed(update)))
        if not layout.allows(self.setting):
            raise WrongShards(
                f"GROUPQUEUE[{self.queue!r}]['SHARDS'] is {self.setting} in this process, but the"
                f" queue's shard count is {layout.shards}: set it to {layout.shards} and restart"
                f" the process, or reshard the queue with `{self.command_for(self.setting)}`"
            )
        self.layout = layout
        if rejection and is_tied:
            # Keep the rejection's fields, so that an enclosing flow doesn't retry either.
            rejection.args = (
                f"shards 0 and {rejection.shard} of queue {self.queue!r} have conflicting"
                " layouts, because Redis has lost data during resharding; run"
                f" `manage.py group_queues reshard --queue {self.queue}` again, with the same"
                " options",
            )
            raise rejection
        return self.layout

    def check_not_resharding(self, what: str) -> None:
        """Raise ServerUnavailable during resharding. Call this inside a `ShardOperation`."""
        if self.layout.is_changing:
            raise self._resharding_error(
                f"{what} cannot run while groups are being moved to another shard"
            )

    def _retry_on_layout_change(self, attempt: Callable[[Layout], Flow[T]]) -> Flow[T]:
        """Run `attempt(layout)`, and repeat it with a refreshed layout if a shard rejects it."""
        for _ in range(MAX_REJECTIONS):
            try:
                return (yield from attempt(self.layout))
            except WrongShards as error:
                yield from self.refresh_layout(error)
        return (yield from attempt(self.layout))

    def _run_routed(
        self, shard: int, operation: ShardOperation[T], layout: Layout, subject: str = _NO_GROUP
    ) -> Flow[T]:
        """Run an operation on a shard, adding routing information to each call."""
        prefix = self.prefix(shard)
        route = (_route_key(prefix, layout), calls.common.encode_name(f"{prefix}:{subject}"))
        call_or_flow = operation(prefix)
        flow = _as_flow(call_or_flow) if isinstance(call_or_flow, ScriptCall) else call_or_flow
        # Like `yield from flow`, except that each call and error is amended on its way through.
        try:
            step = next(flow)
            while True:
                if isinstance(step, ScriptCall):
                    step = dataclasses.replace(step, route=route)
                try:
                    result = yield step
                except (WrongShards, GroupMigrating):
                    raise  # Bypass the operation's error handling: the caller reroutes it.
                except GroupQueueError as error:
                    if layout.in_use > 1 and isinstance(error, _SERVER_ERRORS):
                        error.args = (f"shard {shard}: {error}",)
                    step = flow.throw(error)
                else:
                    step = flow.send(result)
        except StopIteration as stop:
            return cast(T, stop.value)

    def _split_by_shard(
        self, layout: Layout, envelopes: Sequence[Envelope], migrated_ids: set[str]
    ) -> list[Batch]:
        """Split messages into one batch per shard.

        During resharding, the batches for the groups' old shards come first. An old shard may
        redirect messages, which then have to be added to the batches for the new shards.
        """
        if layout.is_single:
            return [Batch(self.prefix(0), (), envelopes)]
        direct: dict[int, list[Envelope]] = {}
        redirected: dict[int, list[Envelope]] = {}
        for envelope in envelopes:
            has_left = envelope.id in migrated_ids
            shard = layout.shard_of(envelope.group, has_left=has_left)
            by_shard = redirected if has_left else direct
            by_shard.setdefault(shard, []).append(envelope)
        batches = []
        for shard, shard_envelopes in (*direct.items(), *redirected.items()):
            prefix = self.prefix(shard)
            batches.append(Batch(prefix, (_route_key(prefix, layout),), shard_envelopes))
        return batches

    def _resharding_error(self, problem: str) -> ServerUnavailable:
        return ServerUnavailable(
            f"{problem}. Try again or, if resharding was interrupted, run `{self.reshard_command}`"
        )


def _route_key(prefix: str, layout: Layout) -> str:
    return f"{prefix}:#{layout.text}"


def _unconfirmed(call: ScriptCall[T]) -> ScriptCall[T]:
    """Return a copy of a `layout` script call that doesn't wait for replicas.

    Waiting is unnecessary, because a layout that is lost in a failover is sent to the shard again.
    """
    return dataclasses.replace(call, confirmed=False)


def _as_flow(call: ScriptCall[T]) -> Flow[T]:
    return cast(T, (yield call))
