"""How can a queue be looked at and operated from Python?"""

from __future__ import annotations

import asyncio
import datetime
import functools
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from typing import TYPE_CHECKING, TypeVar

from groupqueue import conf, transport
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.details import (
    ALL_DEAD_LETTERS,
    Agenda,
    Explanation,
    LetterFilter,
    Letters,
    Peeked,
)
from groupqueue.core.inspection.message_status import MessageStatus
from groupqueue.core.inspection.pagination import read_held, read_scheduled
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.inspection.ranking import Order, RankedGroups, rank_groups
from groupqueue.core.inspection.search import SearchResult, find_in_queue, find_similar_groups
from groupqueue.core.inspection.snapshot import GroupView, HeldGroups, Snapshot
from groupqueue.core.inspection.trends import Trend, read_trend
from groupqueue.core.message_options import encode_due_time
from groupqueue.core.message_validation import priority_to_tier, validate_group
from groupqueue.core.operations.audit_log import Action, read_actions, record_action
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView, read_jobs
from groupqueue.core.operations.dead_letters import newest_entries
from groupqueue.core.operations.error_summary import ErrorOverview
from groupqueue.core.operations.facade import Operations
from groupqueue.core.operations.groups import purge_group, retry_group, set_group_tier
from groupqueue.core.operations.halted_groups import ALL_HALTED, HaltFilter, resume_halted
from groupqueue.core.operations.integrity import Audit
from groupqueue.core.router import Shards

if TYPE_CHECKING:
    from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

MAX_PAGE_SIZE = calls.MAX_GROUPS_LISTED_PER_CALL
IMPATIENT_SECONDS = 2.0


def get_queue(name: str = "default", *, patient: bool = True) -> Queue:
    """Return the queue of that name; raises UnknownQueue when it is not configured.

    With `patient=False` its methods give up within two seconds when Redis does not
    answer. A web page needs that: its user is waiting.
    """
    return Queue(conf.get_config(name).name, patient=patient)


class Queue:
    """One queue of the setting GROUPQUEUE; `get_queue` makes it, at next to no cost.

    Every method raises ServerUnavailable when Redis does not answer. Each has an async
    twin with the prefix `a`. Round trips and calls are counted per shard.
    """

    def __init__(self, name: str, *, patient: bool = True) -> None:
        """Use `get_queue`, which checks the name."""
        self.name = name
        self._patient = patient
        self._skipped: SkippedShards | None = None

    def partial(self) -> PartialQueue:
        """Return a view of the queue whose reads skip unavailable shards instead of failing."""
        return PartialQueue(self.name, patient=self._patient)

    @property
    def prefix(self) -> str:
        """What the names of the keys of its shard 0 begin with."""
        return conf.get_config(self.name).prefix

    @property
    def shards(self) -> Shards:
        """Its shards, which make flows for `run`."""
        return conf.get_config(self.name).shards

    def __repr__(self) -> str:
        return f"Queue({self.name!r})"

    def snapshot(self, *, limit: int = 20) -> Snapshot:
        """Return tiers, workers and some groups of each state (`limit` per list, up to 200).

        It takes one round trip, whose cost does not grow with the number of groups, and one more
        for each 20,000 groups that are paused or halted, beyond 2,000. `held` lists all of these.
        """
        return self.run(self._flows.snapshot(limit))

    async def asnapshot(self, *, limit: int = 20) -> Snapshot:
        """See `snapshot`."""
        return await self.arun(self._flows.snapshot(limit))

    def held(self, *, cursor: str = "", limit: int = 100) -> HeldGroups:
        """Return a page of the groups that are paused or halted, in no order.

        A page has about `limit` groups (1 to 200), perhaps none. Its cursor gives the next page,
        until it is empty. A group that is held from the first page to the last is on at least one.
        """
        return self.run(read_held(self.shards, cursor, _checked_limit(limit), self._skipped))

    async def aheld(self, *, cursor: str = "", limit: int = 100) -> HeldGroups:
        """See `held`."""
        return await self.arun(read_held(self.shards, cursor, _checked_limit(limit), self._skipped))

    def groups(
        self, *, order: Order = "waiting", cursor: str = "", limit: int = 50
    ) -> RankedGroups:
        """Return a page of groups (`limit` of them, 1 to 200) in an order.

        That is "messages" (most first), "waiting" (those that are due, the longest wait first) or
        "held" (paused or halted, the longest first). The cursor of a page gives the next one.
        """
        return self.run(
            rank_groups(self.shards, order, cursor, _checked_limit(limit), self._skipped)
        )

    async def agroups(
        self, *, order: Order = "waiting", cursor: str = "", limit: int = 50
    ) -> RankedGroups:
        """See `groups`."""
        return await self.arun(
            rank_groups(self.shards, order, cursor, _checked_limit(limit), self._skipped)
        )

    def trend(self, *, minutes: int = 60) -> Trend:
        """Return what happened in the last minutes, up to two days, and when the queue is drained.

        Workers tell every few seconds what they have handled. It takes a round trip for each two
        hours.
        """
        return self.run(read_trend(self.shards, minutes, self._skipped))

    async def atrend(self, *, minutes: int = 60) -> Trend:
        """See `trend`."""
        return await self.arun(read_trend(self.shards, minutes, self._skipped))

    def pause(self, group: str, why: str = "") -> bool:
        """Pause a group until it is resumed; False when it is paused or halted already.

        A running delivery may finish. A group without messages can be paused as well:
        messages published to it wait.
        """
        return self.run(self._flows.on_group_shard(calls.pause, group, why))

    async def apause(self, group: str, why: str = "") -> bool:
        """See `pause`."""
        return await self.arun(self._flows.on_group_shard(calls.pause, group, why))

    def resume(self, group: str) -> bool:
        """Let a paused or halted group go on; False when it is neither.

        The head of a halted group is tried again, with a new set of attempts.
        """
        return self.run(self._flows.on_group_shard(calls.resume, group))

    async def aresume(self, group: str) -> bool:
        """See `resume`."""
        return await self.arun(self._flows.on_group_shard(calls.resume, group))

    def retry(self, group: str) -> bool:
        """Let a group's head be tried now instead of after its wait; a halted one gets a new set of
        attempts. False when it does not wait for another attempt, or is paused.
        """
        return self.run(self._flows.on_group_shard(retry_group, group))

    async def aretry(self, group: str) -> bool:
        """See `retry`."""
        return await self.arun(self._flows.on_group_shard(retry_group, group))

    def errors(self) -> ErrorOverview:
        """Count the groups whose heads have failed, by topic and kind of error."""
        return self.run(self._flows.errors())

    async def aerrors(self) -> ErrorOverview:
        """See `errors`."""
        return await self.arun(self._flows.errors())

    def find(self, text: str, *, limit: int = 20, most_calls: int = 8) -> SearchResult:
        """Look for groups by a part of their names, letter case aside, and for messages by id.

        The beginning of an id will do, if it has 8 digits. It makes `most_calls`; with 8, some of
        more than 100,000 groups, and of messages behind others, are not looked at.
        """
        return self.run(
            find_in_queue(
                self.shards, validate_group(text), _checked_limit(limit), most_calls, self._skipped
            )
        )

    async def afind(self, text: str, *, limit: int = 20, most_calls: int = 8) -> SearchResult:
        """See `find`."""
        return await self.arun(
            find_in_queue(
                self.shards, validate_group(text), _checked_limit(limit), most_calls, self._skipped
            )
        )

    def find_alike(self, group: str) -> tuple[str, ...]:
        """Return up to five names of groups that a mistyped one may mean, the likeliest first."""
        return self.run(find_similar_groups(self.shards, validate_group(group), self._skipped))

    async def afind_alike(self, group: str) -> tuple[str, ...]:
        """See `find_similar_groups`."""
        return await self.arun(
            find_similar_groups(self.shards, validate_group(group), self._skipped)
        )

    def halted(self, wanted: HaltFilter = ALL_HALTED) -> list[GroupView]:
        """Return all halted groups that a filter selects, in no order."""
        return self.run(self._flows.halted(wanted))

    async def ahalted(self, wanted: HaltFilter = ALL_HALTED) -> list[GroupView]:
        """See `halted`."""
        return await self.arun(self._flows.halted(wanted))

    def resume_halted(self, groups: Sequence[GroupView], *, per_second: float | None = None) -> int:
        """Let halted groups go on, as `halted` returned them; return how many did.

        Those that an operator has resumed meanwhile, or that are halted for a later failure, are
        left alone. `per_second` is how many go on a second, at most; None for no limit.
        """
        return self.run(resume_halted(self.shards, groups, calls.validate_per_second(per_second)))

    async def aresume_halted(
        self, groups: Sequence[GroupView], *, per_second: float | None = None
    ) -> int:
        """See `resume_halted`."""
        return await self.arun(
            resume_halted(self.shards, groups, calls.validate_per_second(per_second))
        )

    def stop(self, why: str = "") -> bool:
        """Pause the whole queue; False when it is stopped already.

        Running deliveries may finish, and publishing goes on. Each group keeps its state.
        """
        return self.run(self._flows.stop(why))

    async def astop(self, why: str = "") -> bool:
        """See `stop`."""
        return await self.arun(self._flows.stop(why))

    def start(self) -> bool:
        """Let a stopped queue go on; False when it was not stopped."""
        return self.run(self._flows.start())

    async def astart(self) -> bool:
        """See `start`."""
        return await self.arun(self._flows.start())

    def set_rate(self, rate: str | None, group: str | None = None) -> str:
        """Set how often messages of a group, or of the whole queue, may be delivered.

        `rate` is such as "10/m" (see `parse_rate`). "none" sets no limit, and None lets the setting
        RATE decide again. It applies from the next claim on. Returns the former rate; empty when
        the setting decided.
        """
        return self.run(self._flows.set_rate(rate, group))

    async def aset_rate(self, rate: str | None, group: str | None = None) -> str:
        """See `set_rate`."""
        return await self.arun(self._flows.set_rate(rate, group))

    def skip(self, group: str, message_id: str) -> str:
        """Set the head of a group aside as a dead letter, if it is that message.

        Returns "ok", "leased" (a worker has it) or "moved" (it is not the head).
        """
        return self.run(self._flows.on_group_shard(calls.skip, group, message_id))

    async def askip(self, group: str, message_id: str) -> str:
        """See `skip`."""
        return await self.arun(self._flows.on_group_shard(calls.skip, group, message_id))

    def scheduled(self, *, start: int = 0, limit: int = 20) -> Agenda:
        """Return messages that are not due yet, soonest first, and how many there are.

        It returns `limit` of them (1 to 200), from number `start` on; 0 is the first.
        """
        return self.run(
            read_scheduled(self.shards, self._codec, start, _checked_limit(limit), self._skipped)
        )

    async def ascheduled(self, *, start: int = 0, limit: int = 20) -> Agenda:
        """See `scheduled`."""
        return await self.arun(
            read_scheduled(self.shards, self._codec, start, _checked_limit(limit), self._skipped)
        )

    def cancel(self, message_id: str) -> bool:
        """Take a scheduled message back; False when it is due, done or unknown.

        A message published with `hold` is in its group already. Raises InvalidArgument when more
        than 1,000 messages are in front of it there.
        """
        return self.run(self._flows.cancel(message_id))

    async def acancel(self, message_id: str) -> bool:
        """See `cancel`."""
        return await self.arun(self._flows.cancel(message_id))

    def reschedule(
        self,
        message_id: str,
        *,
        delay: float | datetime.timedelta | None = None,
        eta: datetime.datetime | None = None,
    ) -> bool:
        """Change when a scheduled message is due; False when it is not scheduled."""
        return self.run(self._flows.reschedule(message_id, _due(delay, eta)))

    async def areschedule(
        self,
        message_id: str,
        *,
        delay: float | datetime.timedelta | None = None,
        eta: datetime.datetime | None = None,
    ) -> bool:
        """See `reschedule`."""
        return await self.arun(self._flows.reschedule(message_id, _due(delay, eta)))

    def set_tier(self, group: str, tier: int) -> bool:
        """Move a group with its backlog into a tier, 0 to 4; False when it has no messages.

        The group keeps the tier until it has drained.
        """
        return self.run(self._flows.on_group_shard(set_group_tier, group, priority_to_tier(tier)))

    async def aset_tier(self, group: str, tier: int) -> bool:
        """See `set_tier`."""
        return await self.arun(
            self._flows.on_group_shard(set_group_tier, group, priority_to_tier(tier))
        )

    def release(self, group: str, token: int | None = None) -> bool:
        """End the lease of a group; False when it is not leased.

        The delivery does not count. With a fencing token, as `explain` shows it, only that lease
        ends and no later one. The handler goes on in its process, but its result is refused.
        """
        return self.run(self._flows.on_group_shard(calls.release, group, token))

    async def arelease(self, group: str, token: int | None = None) -> bool:
        """See `release`."""
        return await self.arun(self._flows.on_group_shard(calls.release, group, token))

    def purge(self, group: str) -> int:
        """Throw the messages of a group away, leased ones included; return how many."""
        return self.run(self._flows.on_group_shard(purge_group, group))

    async def apurge(self, group: str) -> int:
        """See `purge`."""
        return await self.arun(self._flows.on_group_shard(purge_group, group))

    def explain(self, group: str) -> Explanation:
        """Return a group's state and the reason for it; as fast with many groups as with few."""
        return self.run(self._flows.explain(group))

    async def aexplain(self, group: str) -> Explanation:
        """See `explain`."""
        return await self.arun(self._flows.explain(group))

    def peek(self, group: str, *, start: int = 0, limit: int = 20) -> Peeked:
        """Return `limit` messages of a group (1 to 200) from number `start` on; 0 is the head.

        The messages stay as they are.
        """
        return self.run(self._flows.peek(group, start, _checked_limit(limit)))

    async def apeek(self, group: str, *, start: int = 0, limit: int = 20) -> Peeked:
        """See `peek`."""
        return await self.arun(self._flows.peek(group, start, _checked_limit(limit)))

    def follow(self, group: str, message_id: str) -> MessageStatus:
        """Return what has become of a message, such as one whose group was resumed.

        One that is in no group any more is `dead` if it is among the newest 500 dead letters, else
        `handled`.
        """
        return self.follow_many([(group, message_id)])[0]

    async def afollow(self, group: str, message_id: str) -> MessageStatus:
        """See `follow`."""
        return (await self.afollow_many([(group, message_id)]))[0]

    def follow_many(self, messages: Sequence[tuple[str, str]]) -> tuple[MessageStatus, ...]:
        """Return what has become of messages, given by group and id; see `follow`."""
        return tuple(self.run(self._flows.follow_many(messages)))

    async def afollow_many(self, messages: Sequence[tuple[str, str]]) -> tuple[MessageStatus, ...]:
        """See `follow_many`."""
        return tuple(await self.arun(self._flows.follow_many(messages)))

    def dead_letters(
        self,
        wanted: LetterFilter = ALL_DEAD_LETTERS,
        *,
        limit: int = 100,
        among: int | None = None,
    ) -> Letters:
        """Return the newest dead letters that a filter selects, and how many there are in all.

        With `among` it looks at about so many of the newest and no more, a hundred per round trip.
        """
        return self.run(self._flows.dead_letters(wanted, _checked_long_limit(limit), among))

    async def adead_letters(
        self,
        wanted: LetterFilter = ALL_DEAD_LETTERS,
        *,
        limit: int = 100,
        among: int | None = None,
    ) -> Letters:
        """See `dead_letters`."""
        return await self.arun(self._flows.dead_letters(wanted, _checked_long_limit(limit), among))

    def newest_entries(self) -> str:
        """Return what `LetterFilter(upto=…)` takes to leave out all that dies from now on."""
        return self.run(newest_entries(self.shards))

    async def anewest_entries(self) -> str:
        """See `newest_entries`."""
        return await self.arun(newest_entries(self.shards))

    def redrive(self, wanted: LetterFilter = ALL_DEAD_LETTERS, *, to_tail: bool = False) -> int:
        """Put dead letters back in front of their groups, in their old order; return how many.

        They come behind a message in flight, and have all their attempts again. With `to_tail` they
        come behind all waiting messages.

        The dead letters of one group go back in one step. More than 100 take several steps: the
        group is paused meanwhile, and stays paused if the redrive is cut short. Messages that are
        dead-lettered meanwhile stay dead letters.
        """
        return self.run(self._flows.redrive(wanted, to_tail=to_tail))

    async def aredrive(
        self, wanted: LetterFilter = ALL_DEAD_LETTERS, *, to_tail: bool = False
    ) -> int:
        """See `redrive`."""
        return await self.arun(self._flows.redrive(wanted, to_tail=to_tail))

    def drop(self, wanted: LetterFilter) -> int:
        """Throw dead letters away for good; return how many."""
        return self.run(self._flows.drop(wanted))

    async def adrop(self, wanted: LetterFilter) -> int:
        """See `drop`."""
        return await self.arun(self._flows.drop(wanted))

    def note(self, action: Action) -> None:
        """Write into the log of the queue what an operator has done; no other method does."""
        self.perform(record_action(self.prefix, action))  # with any SHARDS, as after a change of it

    async def anote(self, action: Action) -> None:
        """See `note`."""
        await self.aperform(record_action(self.prefix, action))

    def actions(self, *, group: str = "", limit: int = 50) -> tuple[Action, ...]:
        """Return what operators have done, newest first: in all, or to one group."""
        return self.run(self._flows.on_first_shard(read_actions, group, _checked_long_limit(limit)))

    async def aactions(self, *, group: str = "", limit: int = 50) -> tuple[Action, ...]:
        """See `actions`."""
        return await self.arun(
            self._flows.on_first_shard(read_actions, group, _checked_long_limit(limit))
        )

    def submit(self, job: BulkJob) -> str:
        """Leave a job to the workers, and return its id.

        It takes only what is halted or set aside by now.
        """
        return self.run(self._flows.submit(job))

    async def asubmit(self, job: BulkJob) -> str:
        """See `submit`."""
        return await self.arun(self._flows.submit(job))

    def jobs(self) -> tuple[JobView, ...]:
        """Return the last hundred jobs, oldest first."""
        return self.run(self._flows.on_first_shard(read_jobs)).jobs

    async def ajobs(self) -> tuple[JobView, ...]:
        """See `jobs`."""
        return (await self.arun(self._flows.on_first_shard(read_jobs))).jobs

    def stop_job(self, job_id: str) -> bool:
        """End a job; what it has done stays done. False when it had ended by itself."""
        return self.run(self._flows.on_first_shard(calls.stop_job, job_id))

    async def astop_job(self, job_id: str) -> bool:
        """See `stop_job`."""
        return await self.arun(self._flows.on_first_shard(calls.stop_job, job_id))

    def audit(self, *, limit: int = 1000) -> Audit:
        """Return what is wrong with the queue's data; changes nothing.

        It checks everything in small steps, each at one moment, so that workers and publishers may
        go on. It lists `limit` faults, errors first, and ends once it has found so many errors.
        """
        return self.run(self._flows.audit(_checked_long_limit(limit)))

    async def aaudit(self, *, limit: int = 1000) -> Audit:
        """See `audit`."""
        return await self.arun(self._flows.audit(_checked_long_limit(limit)))

    def repair(self, *, limit: int = 1000) -> Audit:
        """Mend all faults of the queue's data that can be mended; return the first `limit`.

        No message is thrown away, and groups keep their order.
        """
        return self.run(self._flows.repair(_checked_long_limit(limit)))

    async def arepair(self, *, limit: int = 1000) -> Audit:
        """See `repair`."""
        return await self.arun(self._flows.repair(_checked_long_limit(limit)))

    def run(self, flow: Flow[T]) -> T:
        """Perform a flow, such as one that `shards` has made."""
        with self._connected() as connected:
            return calls.run_flow(flow, connected.perform, time.sleep)

    async def arun(self, flow: Flow[T]) -> T:
        """See `run`."""
        return await calls.arun_flow(flow, self.aperform, asyncio.sleep)

    def perform(self, call: calls.ScriptCall[T]) -> T:
        """Perform a call that `core.calls` describes and that no other method makes."""
        with self._connected() as connected:
            return connected.perform(call)

    async def aperform(self, call: calls.ScriptCall[T]) -> T:
        """See `perform`."""
        of_loop = transport.connections.get_async_transport(self.name)
        if self._patient:
            return await of_loop.perform(call)
        return await of_loop.perform_within(call, IMPATIENT_SECONDS)

    def _connected(self) -> AbstractContextManager[RedisTransport]:
        if self._patient:
            return nullcontext(transport.connections.get_transport(self.name))
        return closing(transport.connections.new_transport(self.name, patient=False))

    @property
    def _flows(self) -> Operations:
        return Operations(self.shards, self._codec, patient=self._patient, skipped=self._skipped)

    @property
    def _codec(self) -> Codec:
        return conf.get_config(self.name).codec


class PartialQueue(Queue):
    """A view of a queue for a single page or report, which skips unavailable shards.

    Totals and lists cover the shards that respond, so check `skipped` after reading. A node that
    has failed is not tried again. Changes never skip a shard.
    """

    def __init__(self, name: str, *, patient: bool = True) -> None:
        """Use `Queue.partial`."""
        from groupqueue.transport.shard_placement import FailedNodes  # noqa: PLC0415 - loads the driver

        super().__init__(name, patient=patient)
        self.skipped: SkippedShards = {}
        """The shards that are missing from any result so far, each with its error."""
        self._skipped = self.skipped
        self._failed_nodes = FailedNodes()

    def partial(self) -> PartialQueue:
        """Return this view."""
        return self

    def run(self, flow: Flow[T]) -> T:
        """Perform a flow, waiting at most once for each unavailable node."""
        if self.shards.layout.in_use == 1:
            return super().run(flow)
        with self._connected() as connected:
            perform = functools.partial(self._failed_nodes.perform, connected)
            return calls.run_flow(flow, perform, time.sleep)


def _checked_long_limit(limit: int) -> int:
    """Return the limit of a list that takes several calls, so that it may be long."""
    return calls.validate_limit(limit, 10**9)


def _checked_limit(limit: int) -> int:
    return calls.validate_limit(limit, MAX_PAGE_SIZE)


def _due(delay: float | datetime.timedelta | None, eta: datetime.datetime | None) -> str:
    return encode_due_time(delay, eta, aware_only=conf.is_aware())
