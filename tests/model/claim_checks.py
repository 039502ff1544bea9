"""Validate the result of a fetch or claim, and apply it to the model."""

from __future__ import annotations

from dataclasses import dataclass

from groupqueue.core.calls import FetchResult
from groupqueue.core.calls.worker import Preference, RemovedMessage
from groupqueue.core.messages import Lease
from tests.model.queue_model import QueueModel
from tests.model.state import DAY_MS, ActiveLease, Group, Message, get_lease_key

NO_PREFERENCE = Preference()


@dataclass(frozen=True)
class FetchRequest:
    """The parameters of a worker's fetch."""

    worker: str
    max_groups: int
    batch: int = 1
    preference: Preference = NO_PREFERENCE
    queue_burst: int | None = None
    group_burst: int | None = None
    visibility_ms: int = DAY_MS
    free_threads: int = 0
    has_wakeup: bool = True
    """Whether a wake-up signal is pending, which means that no other worker is idle."""


def apply_fetch(model: QueueModel, request: FetchRequest, result: FetchResult) -> None:
    """Assert that a fetch result is valid and apply it to the model."""
    unpromoted = model.get_due_messages()
    assert result.wait_ms == 0 or not unpromoted, f"wait_ms must be 0 while {unpromoted} are due"
    if result.is_joining:
        assert unpromoted, "promotion was reported, but no messages are due"
        assert not result.leases, "groups were claimed before promotion finished"
        return
    allowance = model.get_allowance("", request.queue_burst)
    if model.is_stopped or allowance == 0:
        processed = [*result.leases, *result.expired, *result.dead_lettered]
        assert not processed, "claimed from a stopped or rate-limited queue"
        return
    limit = _get_fair_share(model, request)
    assert len(result.leases) <= limit, "the worker claimed more than its fair share"
    # Subgroups compete with their parent for slots, so skip the minimum if any group is concurrent.
    claimable = sum(is_claimable(model, request, group) for group in model.groups.values())
    minimum = 0 if model.widths else min(limit, claimable)
    # The model has already removed the tasks whose own settlements ended them.
    queued_ids = {message.id for group in model.groups.values() for message in group.messages}
    expired = [*result.expired, *(task for task in result.cancelled if task.id in queued_ids)]
    is_ordered = not (result.dead_lettered or expired)
    for removed in result.dead_lettered:
        _drop_expired(model, request, expired, only_doomed=True)
        group = _find_group_by_head(model, removed)
        assert group, f"{removed} was not the head of a group"
        assert is_due(model, request, group), f"{removed} was dead-lettered before it was due"
        model.dead_letter_next(group, removed.id)
    delivered = 0
    for number, lease in enumerate(result.leases):
        _drop_expired(model, request, expired)
        # A concurrent group can run out of slots during the fetch, which blocks its subgroups.
        is_ordered = is_ordered and not _has_blocked_groups(model, request)
        if is_ordered:
            _check_order(model, request, lease, is_urgent=number < request.preference.preferred)
        _apply_lease(model, request, lease, allowance - delivered)
        delivered += 1 + len(lease.rest)
    _drop_expired(model, request, expired)
    assert not expired, f"{expired} should not have been dropped"
    assert delivered <= allowance, "the queue's rate limit was exceeded"
    model.consume_rate("", request.queue_burst, delivered)
    model.counts["delivered"] += delivered
    if delivered < allowance:
        assert not is_ordered or len(result.leases) >= minimum, "too few groups were claimed"
        _check_remaining_work(model, request, result)


def _get_fair_share(model: QueueModel, request: FetchRequest) -> int:
    """Return how many groups a worker may claim while still leaving work for idle workers."""
    due = [group for group in model.groups.values() if is_due(model, request, group)]
    if request.has_wakeup or len(due) > request.max_groups:
        return request.max_groups
    return min(request.max_groups, max(request.free_threads, len(due) // 2))


def _find_group_by_head(model: QueueModel, removed: RemovedMessage) -> Group | None:
    heads = [group for group in model.with_subgroups(removed.group) if group.head.id == removed.id]
    return heads[0] if heads else None


def _drop_expired(
    model: QueueModel,
    request: FetchRequest,
    expired: list[RemovedMessage],
    *,
    only_doomed: bool = False,
) -> None:
    """Remove from the model each expired or cancelled message that is now first in its group."""
    for removed in list(expired):
        group = _find_group_by_head(model, removed)
        if not group or not is_due(model, request, group):
            continue
        if group.key in model.failed_groups and removed.id in model.cancelled_tasks:
            model.dead_letter_next(group, removed.id)
        elif only_doomed:
            continue
        else:
            model.drop_expired(group, removed.id)
        expired.remove(removed)
        _drop_expired(model, request, expired, only_doomed=only_doomed)  # Another may be first now.
        return


def is_due(model: QueueModel, request: FetchRequest, group: Group) -> bool:
    """Return whether a fetch may now lease the group or dead-letter the group's messages."""
    return (
        group.tier >= request.preference.min_tier
        and not group.lease
        # A freed slot or a lifted rate limit can unpark a concurrent group early.
        and (not group.is_parked or group.key in model.widths)
        and group.key not in model.suspensions
        and not model.is_blocked_by_head(group)
    )


def is_claimable(model: QueueModel, request: FetchRequest, group: Group) -> bool:
    """Return whether a group's head can be leased now."""
    if (
        not is_due(model, request, group)
        or model.get_allowance(group.name, request.group_burst) == 0
    ):
        return False
    if group.key in model.failed_groups or group.name in model.suspensions:
        return False
    width = model.widths.get(group.name)
    if width is None or group.has_slot:
        return True
    return sum(subgroup.has_slot for subgroup in model.get_subgroups(group.name)) < width


def _apply_lease(model: QueueModel, request: FetchRequest, lease: Lease, allowance: int) -> None:
    """Validate a lease and record it in the model."""
    existing = model.groups.get(get_lease_key(lease))
    group = existing or _create_subgroup(model, request, lease)
    assert is_claimable(model, request, group), f"{group} was not claimable"
    assert lease.token > model.last_token, "fencing tokens must increase"
    limit = min(request.batch, model.get_allowance(group.name, request.group_burst), allowance)
    # A new subgroup ignores a batch record from before its message was redriven.
    is_alone = existing is not None and limit > 1 and group.key in model.batches
    expected = _get_expected_batch(model, group, 1 if is_alone else limit)
    head, *rest = expected
    assert head.id not in model.cancelled_tasks, "a cancelled task was delivered"
    assert head.expires != "passed", "an expired message was delivered"
    assert [message.id for message in lease.rest] == [message.id for message in rest]
    assert [message.payload for message in lease.rest] == [message.body for message in rest]
    assert (lease.id, lease.payload) == (head.id, head.body)
    assert lease.is_alone == is_alone, f"{group} {model.batches.get(group.key)} {limit} {lease}"
    group.deliveries += 1
    actual = (lease.priority, lease.deliveries, lease.failures)
    # A first delivery always reports zero failures.
    failures = group.failures if group.deliveries > 1 else 0
    assert actual == (group.tier, group.deliveries, failures)
    assert bool(lease.expires_ms) == bool(head.expires)
    model.last_token = lease.token
    model.consume_rate(group.name, request.group_burst, len(expected))
    group.lease = ActiveLease(
        lease.token,
        request.worker,
        len(expected),
        request.visibility_ms,
        group.due_step,
        model.step,
    )
    group.has_slot = group.is_subgroup
    if rest:
        model.batches[group.key] = len(expected)
    elif is_alone:
        model.batches[group.key] = -abs(model.batches[group.key])


def apply_extension(model: QueueModel, request: FetchRequest, old: Lease, new: Lease) -> None:
    """Validate the extension of a lease and record it in the model."""
    group = model.get_leased_group(old)
    if group is None or group.lease is None:
        assert new == old, "a stale lease was extended"
        return
    size = group.lease.size
    if size == 1 and group.key in model.batches:
        assert new == old._replace(is_alone=True)
        model.batches[group.key] = -abs(model.batches[group.key])
        return
    is_blocked = model.is_stopped or group.key in model.suspensions or group.key in model.widths
    allowance = min(
        model.get_allowance("", request.queue_burst),
        model.get_allowance(group.name, request.group_burst),
    )
    limit = 0 if is_blocked or group.deliveries != 1 else min(request.batch, size + allowance)
    added = []
    for message in group.messages[size:limit]:
        if message.expires == "passed" or model.is_held(message):
            break
        added.append(message.id)
    assert [message.id for message in new.rest[size - 1 :]] == added
    if added:
        group.lease.size = model.batches[group.key] = size + len(added)
        model.consume_rate("", request.queue_burst, len(added))
        model.consume_rate(group.name, request.group_burst, len(added))
        model.counts["delivered"] += len(added)


def _get_expected_batch(model: QueueModel, group: Group, limit: int) -> list[Message]:
    """Return the messages that a lease should contain. Redeliveries are never batched."""
    expected = group.messages[:1]
    for message in group.messages[1 : limit if group.deliveries == 0 else 1]:
        if message.expires == "passed" or model.is_held(message):
            break
        expected.append(message)
    return expected


def _create_subgroup(model: QueueModel, request: FetchRequest, lease: Lease) -> Group:
    """Move the head of a concurrent group into a new subgroup."""
    assert lease.lane, f"an empty group was leased: {lease}"
    parent = model.groups[lease.group]
    assert lease.group in model.widths, "the group is not concurrent"
    assert parent.head.id == lease.lane, "the leased message is not the head"
    assert is_claimable(model, request, parent), f"{parent} was not claimable"
    group = Group(
        get_lease_key(lease), parent.name, parent.tier, [parent.messages.pop(0)], parent.due_step
    )
    group.deliveries, group.failures, group.error = parent.deliveries, parent.failures, parent.error
    group.unhandled, group.unhandled_since = parent.unhandled, parent.unhandled_since
    has_counter = parent.deliveries or parent.has_corrupt_counter
    if has_counter or parent.failures or parent.error is not None:
        # The head was delivered before the group became concurrent, so discard its batch record.
        model.batches.pop(parent.key, None)
    if has_counter and parent.key in model.evidence:
        model.evidence[group.key] = model.evidence.pop(parent.key)
    parent.reset_head_state()
    model.groups[group.key] = group
    if not parent.messages:
        model.remove_group(parent)
    return group


def _has_blocked_groups(model: QueueModel, request: FetchRequest) -> bool:
    """Return whether any group is due but can't be claimed.

    Such groups count towards the limit on how many groups a fetch examines.
    """
    groups = model.groups.values()
    return any(
        is_due(model, request, group) and not is_claimable(model, request, group)
        for group in groups
    )


def _check_order(
    model: QueueModel, request: FetchRequest, lease: Lease, *, is_urgent: bool
) -> None:
    """Assert that the leased group was next in order. Concurrent groups are not checked."""
    if lease.group in model.widths:
        return
    groups = [group for group in model.groups.values() if group.name not in model.widths]
    waiting = [group for group in groups if is_claimable(model, request, group)]
    threshold = request.preference.threshold
    if is_urgent and threshold < 0:
        highest = max(group.tier for group in waiting)
        waiting = [group for group in waiting if group.tier == highest]
    elif is_urgent:
        waiting = [group for group in waiting if group.tier >= threshold] or waiting
    oldest = min(group.due_step for group in waiting)
    first = {group.key for group in waiting if group.due_step == oldest}
    assert lease.group in first, f"expected one of {first}, got {lease.group}"


def _check_remaining_work(model: QueueModel, request: FetchRequest, result: FetchResult) -> None:
    """Assert that `wait_ms` is correct when a fetch claims fewer groups than it requested."""
    if result.wait_ms == 0 or len(result.leases) == request.max_groups:
        return
    waiting = [group for group in model.groups.values() if not group.is_parked]
    unclaimed = [group for group in waiting if is_claimable(model, request, group)]
    assert not unclaimed, f"due groups were not claimed: {unclaimed}"
    if result.wait_ms < 0:
        assert not model.scheduled, "wait_ms ignores the next scheduled message"
        claimed = {get_lease_key(lease) for lease in result.leases}
        for group in model.groups.values():
            is_low = group.tier < request.preference.min_tier
            is_excluded = is_low or group.key in model.suspensions or group.key in claimed
            assert is_excluded, f"wait_ms ignores {group}"
