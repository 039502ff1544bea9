"""Check the Lua scripts against a reference model, using random sequences of operations.

`make test` runs the same few sequences each time. `make model` and `make test-all` run
`MODEL_EXAMPLES` new ones. `MODEL_SHRINK=1` shrinks a failing sequence, which takes minutes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial

import pytest
import redis
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from groupqueue.core import calls
from groupqueue.core.calls.worker import Preference
from groupqueue.core.settlements import Settlement, TaskSuccess
from groupqueue.transport import scripts
from support.servers import ALL, Server
from tests.model.base_rules import CONCURRENT_GROUPS, DAY_SECONDS, GROUPS, NO_TIER, WORKERS
from tests.model.lossy_transport import LIMIT_PATCHES, MAX_PROMOTED, LossyTransport, lower_limits
from tests.model.state import DAY_MS, FUTURE, TASK_RESULT
from tests.model.state_machine import FEATURES, QueueMachine
from tests.transport.lua_files import eviction_script_names

REQUESTED_EXAMPLES = os.environ.get("MODEL_EXAMPLES")
QUICK_EXAMPLES, FULL_EXAMPLES = 14, 200
EXAMPLES = int(REQUESTED_EXAMPLES or (FULL_EXAMPLES if ALL else QUICK_EXAMPLES))
STEPS_PER_EXAMPLE = 60
EXAMPLES_PER_RUN = 9
"""Keep each Hypothesis run short, because longer runs mostly mutate earlier examples: only about
30 in 200 examples start with different steps."""
PARTS = max(1, EXAMPLES // 100)
"""The number of tests that a long run is split into, so that they can run in parallel."""
SOCKET_TIMEOUT_SECONDS = 600.0
"""A generous timeout, so that tests still pass if the machine stalls."""
# These need a database, and are covered by tests/durable.
DURABLE_SCRIPTS = {
    "changes",
    "check_kept",
    "discard_pending",
    "drop_kept",
    "finish_kept",
    "forget_lost",
    "keep_sent",
    "mark",
    "read_controls",
    "restore",
    "scan_kept",
    "scan_stored",
    "write_controls",
}
SHARDING_SCRIPTS = {
    *("layout", "lagging", "mark_migrating", "pack", "unpack"),
    *("seal", "replicated", "move_status", "clear_retired", "move_history"),
}
"""Scripts that tests/shards covers instead, because the model has only one shard."""
PROBLEM_SCRIPTS = {"note_unloaded"}
"""Scripts that touch no group. tests/reports/test_problems.py covers them instead."""
RUN_SCRIPTS = {"read_history", "read_bodies"}
"""Scripts that tests/tasks/test_run_list.py covers instead."""
FORM_SCRIPTS = {"claim_request"}
"""Scripts that tests/admin/test_repeated_forms.py covers instead."""
TOPIC_SCRIPTS = {"pause_topic", "resume_topic"}
"""These only take effect through a worker, and are covered by tests/management and tests/tasks."""

SETTINGS = settings(
    stateful_step_count=STEPS_PER_EXAMPLE,
    derandomize=not REQUESTED_EXAMPLES,
    phases=[Phase.generate, Phase.shrink] if os.environ.get("MODEL_SHRINK") else [Phase.generate],
    deadline=None,
    database=None,
    print_blob=bool(REQUESTED_EXAMPLES),
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture
def machine_class(server: Server) -> Iterator[Callable[[], QueueMachine]]:
    client = redis.Redis.from_url(server.url, retry=None, socket_timeout=SOCKET_TIMEOUT_SECONDS)
    transport = LossyTransport(client, "gq:{model:0}")

    class Machine(QueueMachine):
        def __init__(self) -> None:
            super().__init__(client, transport)

    yield Machine
    transport.close()
    client.close()


@pytest.mark.timeout(0)
@pytest.mark.failure_mode(row=13)
@pytest.mark.parametrize("part", range(PARTS))
def test_scripts_match_model(machine_class: Callable[[], QueueMachine], part: int):
    for run, start in list(enumerate(range(0, EXAMPLES, EXAMPLES_PER_RUN)))[part::PARTS]:
        if not REQUESTED_EXAMPLES:
            seed(run)(machine_class)
        count = min(EXAMPLES_PER_RUN, EXAMPLES - start)
        run_state_machine_as_test(machine_class, settings=settings(SETTINGS, max_examples=count))


def test_model_steps_call_every_script_of_a_plain_queue(
    machine_class: Callable[[], QueueMachine],
):
    # The sequence is explicit because the examples for a seed change with the Hypothesis version
    # and with the constants that it finds in the source code.
    machine = machine_class()
    group = GROUPS[0]
    claim = partial(machine.claim, worker=WORKERS[0], min_tier=0, visibility_days=1)
    settle = partial(machine.settle, selection=(1, "dead", 0, 0, "max_attempts"))
    change_schedule = partial(machine.change_schedule, target_index=0, is_due=False)
    actions: list[Callable[..., None]] = [
        machine._renew,
        machine._extend,
        machine._blame,
        machine._release,
        machine._recover_leases,
        machine._adopt,
        machine._pause,
        machine._resume,
        machine._stop_or_start,
        machine._stop_or_start,
        machine._set_tier,
        machine._log_action,
        machine._submit_job,
        machine._advance_job,
        machine._skip,
        machine._retry,
        machine._edit,
        machine._withdraw,
        machine._purge_upto,
        machine._purge,
        machine._change_rate,
    ]
    steps: list[Callable[..., None]] = [
        partial(machine.publish, names=[(group, 0)] * 3, arrival="fair"),
        partial(machine.publish_from_outbox, names=[group]),
        partial(machine.tick, name=GROUPS[1]),
        partial(machine._publish, [machine._make_message(group, due=FUTURE)]),
        partial(change_schedule, due=FUTURE),
        partial(change_schedule, due="cancel"),
        claim,
        partial(settle, mode="nack"),
        claim,
        partial(settle, mode="ack"),
        claim,
        partial(settle, mode="settle"),
        lambda lose_reply: machine._redrive(machine.model.dead, 0, lose_reply=lose_reply),
        claim,
        partial(settle, mode="settle"),
        partial(machine._trim, [], 0),
        claim,
        *(partial(action, 0, 0) for action in actions),
        partial(machine.publish, names=[(group, 0)], arrival="front"),
        partial(machine.publish, names=[(group, 0)] * 3, arrival="fair"),
        claim,
        lambda lose_reply: machine.supersede(target_index=1, position=2),
        lambda lose_reply: machine.open_window(target_index=1, size=0),
        partial(machine.cancel_message, target_index=0, is_task=True, may_stop=True),
    ]

    for step in steps:
        step(lose_reply=False)
        machine.check_state()
    machine.teardown()

    missing = set(scripts.names()) - set(machine.transport.call_counts) - SHARDING_SCRIPTS
    missing -= eviction_script_names()
    missing -= DURABLE_SCRIPTS | FORM_SCRIPTS | PROBLEM_SCRIPTS | RUN_SCRIPTS | TOPIC_SCRIPTS
    assert not missing, f"add steps that call these scripts: {sorted(missing)}"


def test_held_message_may_leave_before_it_is_promoted(machine_class: Callable[[], QueueMachine]):
    machine = machine_class()
    machine.transport.use_low_limits, machine.model.max_promoted = True, MAX_PROMOTED
    backlog = [machine._make_message(GROUPS[0], due=FUTURE) for _ in range(3)]
    held = machine._make_message(GROUPS[1], due=FUTURE, hold=True, expires="passed")
    machine._publish([*backlog, held])
    machine._make_all_due([*backlog, held])
    machine.min_wakeup_tier = NO_TIER
    machine.claim(worker=WORKERS[0], min_tier=0, visibility_days=1, lose_reply=False)
    assert held.id in machine.model.held_messages
    assert held.group not in machine.model.groups

    machine.change_schedule(target_index=2, due="cancel", is_due=False, lose_reply=False)
    machine.check_state()
    machine.corrupt_data(action_index=0, target_index=0)
    machine.check_state()
    machine.teardown()


def test_deferred_messages_keep_the_tier_of_their_groups_first_message(
    machine_class: Callable[[], QueueMachine],
):
    machine = machine_class()
    machine.transport.use_low_limits, machine.model.max_promoted = True, MAX_PROMOTED
    backlog = [machine._make_message(GROUPS[0], due=FUTURE) for _ in range(2)]
    machine._publish(backlog)
    machine._make_all_due(backlog)
    machine.min_wakeup_tier = NO_TIER

    machine.publish(names=[(GROUPS[1], 4), (GROUPS[1], 1)], lose_reply=False, arrival="fair")
    machine.check_state()
    # Promote the first deferred message and purge it, so that the second one recreates the group.
    for _ in range(3):
        machine.transport.perform(calls.operations.purge(machine.prefix, [GROUPS[1]]))
        machine.model.purge([GROUPS[1]])
        machine.publish(names=[(GROUPS[0], 0)], lose_reply=False, arrival="fair")
        machine.check_state()

    assert machine.model.groups[GROUPS[1]].tier == 4
    machine.teardown()


@pytest.mark.parametrize("outcome", ["retry", "crash", "ack"])
def test_group_becomes_concurrent_and_time_passes(
    machine_class: Callable[[], QueueMachine], outcome: str
):
    machine, group = machine_class(), CONCURRENT_GROUPS[0]
    machine.features = frozenset(FEATURES)

    def publish(count: int, width: int | None) -> None:
        machine._publish([machine._make_message(group, width=width) for _ in range(count)])

    def fetch(*selection: tuple[object, ...], max_groups: int = 4) -> None:
        options = {"batch": 2, "preference": Preference(), "visibility_days": 1, "network": "ok"}
        machine.fetch(worker=WORKERS[0], selection=[*selection], max_groups=max_groups, **options)

    def wait(event: Callable[[None], None]) -> None:
        event(None)
        machine.min_wakeup_tier = NO_TIER

    steps: list[Callable[[], None]] = [
        partial(publish, 5, None),
        fetch,
        partial(publish, 2, 2),  # The group still has its ordinary lease.
        fetch,
        partial(fetch, (0, outcome, 0, 0, "max_attempts"), max_groups=0),
        fetch,
        partial(fetch, (0, "retry", DAY_SECONDS, 0, "max_attempts")),
        partial(wait, machine._pass_minutes),  # Both slots are taken.
        fetch,
        partial(wait, machine._pass_day),  # The retry competes with two expired leases.
        fetch,
        partial(wait, machine._pass_minutes),
        fetch,
        partial(publish, 1, 4),
        fetch,
        partial(machine._pause_group, group),
        partial(wait, machine._pass_day),
        fetch,  # The expired leases lose their slots.
        partial(machine._check_integrity, group, 1),
        partial(machine._resume, 0, 0, lose_reply=False),
        fetch,
    ]
    for step in steps:
        step()
        machine.check_state()

    assert sum(subgroup.has_slot for subgroup in machine.model.get_subgroups(group)) == 4
    machine.teardown()


@pytest.mark.parametrize("case", ["concurrent group", "clock set back", "two leases", "rate"])
def test_recovered_group_does_not_overtake_an_earlier_group_of_another_tier(
    machine_class: Callable[[], QueueMachine], case: str
):
    machine = machine_class()
    earlier, recovered, other = GROUPS

    def publish(group: str, tier: int, count: int = 1, **options: int) -> None:
        machine._publish([machine._make_message(group, tier=tier, **options) for _ in range(count)])

    def claim(min_tier: int = 0, network: str = "ok") -> None:
        options = {"selection": [], "batch": 1, "visibility_days": 1, "network": network}
        machine.fetch(worker=WORKERS[0], max_groups=1, preference=Preference(min_tier), **options)

    def recover(count: int = 1) -> None:
        machine._recover(WORKERS[0], machine.leases[-count].token - 1, 0)

    ack = partial(machine.settle, selection=(1, "ack", 0, 0, ""), mode="ack", lose_reply=False)
    publish_earlier = partial(publish, earlier, 0)
    set_clock_back = partial(machine._set_clock_back, None)
    lease = [partial(publish, recovered, 2), partial(claim, 2)]
    steps: dict[str, list[Callable[[], None]]] = {
        # The third claim finds no free slot, so the concurrent group loses its place in line.
        "concurrent group": [
            *(partial(publish, CONCURRENT_GROUPS[0], 2, 3, width=2), claim, claim, claim),
            *(publish_earlier, *lease, recover, ack),
        ],
        # The token no longer tells when the group was claimed.
        "clock set back": [lease[0], set_clock_back, lease[1], publish_earlier, recover],
        "two leases": [
            *(partial(publish, other, 2), claim, publish_earlier),
            *(*lease, partial(recover, 2), claim),
        ],
        # The lost fetch throttles the group that was at the front of the tier.
        "rate": [
            *(partial(publish, other, 2, 2), partial(machine._set_rate, other, 1), claim, ack),
            *(publish_earlier, lease[0], partial(claim, 2, "lost")),
        ],
    }
    for step in (*steps[case], claim):
        step()
        machine.check_state()

    assert machine.leases[-1].group == earlier
    machine.teardown()


def test_redriven_message_of_a_concurrent_group_is_no_longer_isolated(
    machine_class: Callable[[], QueueMachine],
):
    machine = machine_class()
    machine.features = frozenset(FEATURES)
    machine._publish([machine._make_message(CONCURRENT_GROUPS[0], width=2) for _ in range(2)])
    options = {"selection": [], "preference": Preference(), "visibility_days": 1, "network": "ok"}
    claim = partial(machine.fetch, worker=WORKERS[0], max_groups=1, batch=2, **options)

    def skip() -> None:
        lease = machine.leases[0]
        machine.transport.perform(calls.dead_letters.skip(machine.prefix, lease.group, lease.id))
        machine.model.skip(lease.group, lease.id)

    steps: list[Callable[[], None]] = [
        claim,
        partial(machine.settle, selection=(1, "split", 0, 0, ""), mode="settle", lose_reply=False),
        skip,
        lambda: machine._redrive(machine.model.dead, 0, lose_reply=False),
        claim,
    ]
    for step in steps:
        step()
        machine.check_state()

    first, second = machine.leases
    assert (second.id, second.is_alone) == (first.id, False)
    machine.teardown()


def test_timeout_stays_proven_when_another_stage_is_recorded(
    machine_class: Callable[[], QueueMachine],
):
    machine = machine_class()
    machine._publish([machine._make_message(GROUPS[0])])
    options = {"selection": [], "batch": 1, "visibility_days": 1, "network": "ok"}
    machine.fetch(worker=WORKERS[0], max_groups=1, preference=Preference(), **options)

    for variant in (3, 1):  # These record the stages "timeout" and "alone".
        machine._blame(0, variant, lose_reply=False)
        machine.check_state()

    assert [evidence[2:] for evidence in machine.model.evidence.values()] == [("alone", "proven")]
    machine.teardown()


def test_cancelling_a_leased_task_keeps_the_result_of_an_earlier_lease(
    machine_class: Callable[[], QueueMachine],
):
    machine = machine_class()
    machine._publish([machine._make_message(GROUPS[0])])
    options = {"selection": [], "preference": Preference(), "visibility_days": 1, "network": "ok"}
    claim = partial(machine.fetch, worker=WORKERS[0], max_groups=1, batch=1, **options)
    claim()
    [lease] = machine.leases
    result = TaskSuccess(lease, TASK_RESULT, DAY_MS)
    settlements = [Settlement.release(lease), Settlement("decline", lease, "why", result=result)]
    call = calls.worker.fetch(machine.prefix, WORKERS[0], settlements, 0, visibility_ms=DAY_MS)
    machine.transport.perform(call)
    machine.model.settle(settlements)
    claim()

    machine.cancel_message(target_index=0, is_task=True, may_stop=True, lose_reply=False)

    machine.check_state()
    assert machine.model.results == {lease.id: lease.token}
    machine.teardown()


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_full_dead_stream_halts_a_group_unless_its_task_was_cancelled(
    machine_class: Callable[[], QueueMachine], *, is_cancelled: bool
):
    machine = machine_class()
    machine._publish([machine._make_message(GROUPS[0]) for _ in range(2)])
    options = {"selection": [], "preference": Preference(), "visibility_days": 1, "network": "ok"}
    machine.fetch(worker=WORKERS[0], max_groups=1, batch=2, **options)
    [lease] = machine.leases
    if is_cancelled:
        machine.cancel_message(target_index=0, is_task=True, may_stop=True, lose_reply=False)

    machine._exhaust_stream_ids(lease)

    machine.check_state()
    assert (GROUPS[0] in machine.model.suspensions) != is_cancelled
    machine.teardown()


def test_group_with_a_corrupt_counter_loses_its_batch_when_it_becomes_concurrent(
    machine_class: Callable[[], QueueMachine],
):
    machine, name = machine_class(), CONCURRENT_GROUPS[0]
    machine.features = frozenset(FEATURES)
    machine._publish([machine._make_message(name) for _ in range(2)])
    options = {"selection": [], "preference": Preference(), "visibility_days": 1, "network": "ok"}
    machine.fetch(worker=WORKERS[0], max_groups=1, batch=2, **options)
    machine._publish([machine._make_message(name, width=2)])
    machine._delete_lock(machine.model.groups[name])
    assert machine.model.batches

    machine._claim_with_corrupt_counter(machine.model.groups[name])

    machine.check_state()
    assert not machine.model.batches
    machine.teardown()


def test_patches_that_lower_script_limits_still_apply():
    all_scripts = [scripts.load(name) for name in scripts.names()]
    for patches in LIMIT_PATCHES:
        matching = [
            script
            for script in all_scripts
            if all(original in script.source for original, _ in patches)
        ]
        assert matching, patches
        for script in matching:
            assert all(replacement in lower_limits(script).source for _, replacement in patches)
