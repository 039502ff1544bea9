"""Tests for tasks that a deploy adds or deletes."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import transaction

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.management.subcommands import doctor
from groupqueue.registry import tasks as task_registry
from groupqueue.tasks import schedules
from groupqueue.tasks.checks import check_scheduled_tasks
from groupqueue.testing import run_until_empty
from groupqueue.worker import known_tasks
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define
from tests.tasks.schedule_helpers import EVERY, tick

SCHEDULED = "@task(every=EVERY, group='g')\ndef job(): ..."
NEW_SOURCES = {
    "undecorated": "def job(): ...",
    "wrapped": f"from django.db import transaction\n@transaction.atomic\n{SCHEDULED}",
    "renamed": f"{SCHEDULED}\nother = job\ndel job",
}


@pytest.fixture(autouse=True)
def clock(default_client: Any, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(known_tasks, "time", clock)
    monkeypatch.setattr(task_registry, "_own", {})
    monkeypatch.setattr(known_tasks, "_others", {})
    return clock


def send_heartbeat() -> calls.worker.Heartbeat:
    queue = get_queue()
    tasks = known_tasks.encode_own()
    return queue.perform(
        calls.worker.heartbeat(queue.prefix, "worker", {"pid": 1}, retention_ms=60_000, tasks=tasks)
    )


def share() -> None:
    lists = send_heartbeat().other_tasks
    assert lists is not None
    known_tasks.record_others("default", lists)


def switch_release(define: Define, source: str) -> Any:
    task_registry._own.clear()
    schedules._declared.clear()
    return define(source, EVERY=EVERY)


def test_damaged_lists_do_not_look_as_if_no_worker_had_a_task(default_client: Any) -> None:
    default_client.set(f"{get_queue().prefix}:tasks", "damaged")

    assert send_heartbeat().other_tasks is None


@pytest.mark.parametrize("old", ["", "@task\ndef job(): ..."], ids=["task", "argument"])
def test_new_task_waits_briefly_without_using_attempts(
    define: Define, default_client: Any, old: str
) -> None:
    queue = get_queue()
    result = define("@task\ndef job(new): ...").job.enqueue(new=1)
    share()
    switch_release(define, old)
    share()

    run_until_empty(raise_errors=False, advance_parked=False)
    view = queue.explain(result.id).group
    assert (view.state, view.failures) == ("parked", 0)

    default_client.zadd(
        f"{queue.prefix}:tasks",
        dict.fromkeys(default_client.zrange(f"{queue.prefix}:tasks", 0, -1), 0),
    )
    share()
    queue.retry(result.id)
    run_until_empty(raise_errors=False, advance_parked=False)
    assert queue.explain(result.id).group.failures == 1


def test_missing_task_does_not_use_up_its_own_attempts(define: Define) -> None:
    queue, source = get_queue(), "@task(max_attempts=2)\ndef job(): raise ValueError"
    result = define(source).job.enqueue()
    switch_release(define, "")
    run_until_empty(raise_errors=False, advance_parked=False)
    switch_release(define, source)

    run_until_empty(raise_errors=False, advance_parked=True)

    view = queue.explain(result.id).group
    assert (view.state, view.failures) == ("halted", 3)


def test_transient_errors_count_towards_the_attempts_of_a_missing_task(define: Define) -> None:
    queue = get_queue()
    result = define("@task\ndef job(): raise ConnectionRefusedError").job.enqueue()
    for number in range(20):
        if number == 18:
            switch_release(define, "")
        assert queue.explain(result.id).group.state != "halted"
        queue.retry(result.id)
        run_until_empty(raise_errors=False, advance_parked=False)

    assert queue.explain(result.id).group.state == "halted"


@pytest.mark.parametrize(
    "case",
    [
        "deleted",
        "module deleted",
        "undecorated",
        "wrapped",
        "renamed",
        "declared",
        "broken",
        "broken elsewhere",
        "enqueued",
        "new",
        "outage",
    ],
)
def test_tick_is_dropped_only_if_its_task_is_deleted(
    *,
    define: Define,
    default_client: Any,
    clock: SimpleNamespace,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    case: str,
) -> None:
    queue = get_queue()
    jobs = define("@task(every=EVERY, group='g')\ndef job(): ...", EVERY=EVERY)
    jobs.job.enqueue() if case == "enqueued" else tick()
    if case != "new":  # Backdate the publish time.
        element = default_client.lindex(key := f"{queue.prefix}:q:g", 0)
        default_client.lset(key, 0, element[:32] + b"1" + b"0" * 12 + element[45:])
    if case == "declared":
        share()
    switch_release(define, NEW_SOURCES.get(case, ""))
    if case == "module deleted":
        monkeypatch.delitem(sys.modules, "tests.jobs")
    if case == "broken":
        (tmp_path / "jobs.py").write_text("import missing_package")
        monkeypatch.setattr("tests.__path__", [str(tmp_path), *sys.modules["tests"].__path__])
        monkeypatch.delitem(sys.modules, "tests.jobs")
    if case == "broken elsewhere":
        with monkeypatch.context() as patch:
            patch.setattr(known_tasks, "get_unimported_modules", lambda: ["tests.jobs"])
            share()
    for seconds in (0, 5, 5, 5, 5, 300 if case == "outage" else 5):
        clock.now += seconds
        share()

    run_until_empty(raise_errors=False, advance_parked=False)

    actions = [vars(entry).get("action") for entry in caplog.records]
    assert (queue.explain("g").group.depth, "tick_dropped" in actions) == (
        (0, True) if case in ("deleted", "module deleted", "undecorated") else (1, False)
    )


@pytest.mark.parametrize("case", ["wrapped", "renamed"])
def test_scheduled_task_that_cannot_be_loaded_is_reported_with_the_fix(
    define: Define, settings: Any, case: str
) -> None:
    fix = "@task must be the outermost decorator"
    switch_release(define, NEW_SOURCES[case])
    tick()

    run_until_empty(raise_errors=False, advance_parked=False)

    assert fix in get_queue().explain("g").group.last_error
    [warning] = check_scheduled_tasks()
    assert warning.id == "groupqueue.W016"
    assert fix in warning.msg
    [problem] = find_import_problems()
    assert problem.level == "warning"
    assert fix in problem.hint
    settings.SILENCED_SYSTEM_CHECKS = [warning.id]
    assert not find_import_problems()


def test_scheduled_task_with_an_inner_decorator_is_not_reported(define: Define) -> None:
    define("@task(every=EVERY)\n@atomic\ndef job(): ...", EVERY=EVERY, atomic=transaction.atomic)

    assert not check_scheduled_tasks()
    assert not find_import_problems()


def find_import_problems() -> list[Any]:
    findings = doctor.check(get_queue()).findings
    return [finding for finding in findings if finding.id == "import-failed"]


@pytest.mark.parametrize("group", [None, "reports"])
def test_moving_a_schedule_as_documented_runs_it_once(
    *,
    define: Define,
    default_client: Any,
    clock: SimpleNamespace,
    settings: Any,
    group: str | None,
) -> None:
    options = {"OVERLAP": "skip", "ON_EXHAUSTED": "halt_named"}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    queue, source = get_queue(), "@task(every=EVERY, group=GROUP)\ndef job(): calls.append(1)"
    old = define(source, EVERY=EVERY, GROUP=group)
    tick()  # This one is still waiting when the pause begins.
    assert run_cli("pause-topic", "tests.jobs.job").code == 0
    share()
    run_until_empty(advance_parked=False)
    [key] = default_client.keys(f"{queue.prefix}:q:*")
    element = default_client.lindex(key, 0)
    default_client.lset(key, 0, element[:32] + b"1" + b"0" * 12 + element[45:])

    switch_release(define, "")
    new = define(source, "tests.moved", EVERY=EVERY, GROUP=group)
    tick()
    run_until_empty(advance_parked=False)
    assert new.calls == ([] if group else [1])
    default_client.delete(f"{queue.prefix}:tasks")  # The old workers have stopped.
    for _ in range(6):
        clock.now += 5
        share()
    assert run_cli("resume-topic", "tests.jobs.job").code == 0
    run_until_empty(advance_parked=False)

    assert (old.calls, new.calls) == ([], [1])
    assert not default_client.keys(f"{queue.prefix}:q:*")


def test_same_task_in_a_release_without_typed_arguments_is_not_waited_for(define: Define) -> None:
    result = define("@task\ndef job(): ...").job.enqueue(wrong=1)
    known_tasks.record_others("default", [known_tasks.encode_own().removesuffix("t")])

    run_until_empty(raise_errors=False, advance_parked=False)

    assert get_queue().explain(result.id).group.failures == 1
