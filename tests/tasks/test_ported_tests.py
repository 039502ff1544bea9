"""Tests for mocking a task, eager mode, counting calls, and the errors for rejected values."""

import copy
import warnings
from dataclasses import FrozenInstanceError, dataclass
from datetime import timedelta
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.utils import timezone

from groupqueue.exceptions import InvalidMessage
from groupqueue.tasks import GroupTask, aenqueue_many, compat, enqueue_many
from groupqueue.testing import capture_published
from tests.configuration import use_immediate

JOBS = """
from django.tasks import task as django_task

@task
def charge(order): calls.append(order)

@django_task
def plain(order): pass

@task
def restock(count): pass

@task
def fail(): raise KeyError("declined")

@task
async def afail(): raise KeyError("declined")

@task
def nest(): fail.enqueue()

@task
def return_object(): return object()
"""


@pytest.fixture
def jobs(define):
    return define(JOBS, "ported_jobs")


@pytest.mark.parametrize("name", ["charge", "plain"])
@pytest.mark.parametrize("autospec", [None, True])
def test_enqueue_can_be_patched(jobs, published_messages, name, autospec):
    task = getattr(jobs, name)
    with mock.patch(f"ported_jobs.{name}.enqueue", autospec=autospec) as enqueue:
        with mock.patch.object(task, "enqueue"):
            task.enqueue(0)
        task.enqueue(1)
        enqueue_many(task, [(2,)])
        jobs.restock.enqueue(3)
    task.enqueue(4)

    assert enqueue.call_args_list == [mock.call(1), mock.call(2)]
    assert [message.payload["args"] for message in published_messages] == [[3], [4]]


def test_aenqueue_can_be_patched(jobs):
    with mock.patch.object(jobs.charge, "aenqueue") as aenqueue:
        async_to_sync(jobs.charge.aenqueue)(1)

    aenqueue.assert_awaited_once_with(1)


@pytest.mark.parametrize("autospec", [None, True])
@pytest.mark.parametrize("target", ["task", "task class", "backend", "backend class"])
@pytest.mark.parametrize(
    ("method", "is_async"), [("enqueue", False), ("enqueue", True), ("aenqueue", True)]
)
def test_enqueue_many_calls_a_mock_instead_of_enqueuing(
    jobs, published_messages, *, method, is_async, target, autospec
):
    backend = jobs.charge.get_backend()
    targets = {
        "task": jobs.charge,
        "task class": compat.Task,
        "backend": backend,
        "backend class": type(backend),
    }
    enqueue = async_to_sync(aenqueue_many) if is_async else enqueue_many

    with mock.patch.object(targets[target], method, autospec=autospec) as patched:
        results = enqueue(jobs.charge, [(1,), (2,)])

    assert patched.call_count == 2
    assert results == [patched.return_value] * 2
    published_messages.assert_nothing_published()


@pytest.mark.parametrize("autospec", [None, True])
@pytest.mark.parametrize("enqueue", [enqueue_many, async_to_sync(aenqueue_many)])
def test_enqueue_many_accepts_a_mock_of_the_whole_task(jobs, enqueue, autospec):
    with mock.patch.object(jobs, "charge", autospec=autospec) as charge:
        enqueue(charge, [(1,), (timedelta(2),)])

    assert charge.enqueue.call_args_list == [mock.call(1), mock.call(timedelta(2))]


def test_monkeypatch_leaves_nothing_behind(jobs):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ported_jobs.charge.enqueue", jobs.calls.append)
        jobs.charge.enqueue(1)
    with mock.patch.object(GroupTask, "enqueue") as enqueue:
        jobs.charge.enqueue(2)

    assert jobs.calls == [1]
    enqueue.assert_called_once_with(2)


def test_options_stay_frozen(jobs):
    with pytest.raises(FrozenInstanceError, match="using"):
        jobs.charge.priority = 1
    with pytest.raises(FrozenInstanceError):
        del jobs.charge.group


def test_only_eager_mode_ignores_run_after(jobs, settings):
    tomorrow = timezone.now() + timedelta(days=1)
    use_immediate(settings, EAGER=True)
    jobs.charge.using(run_after=tomorrow).enqueue(1)
    assert jobs.calls == [1]

    use_immediate(settings)
    with pytest.raises(compat.InvalidTask):
        jobs.charge.using(run_after=tomorrow)


@pytest.mark.parametrize("name", ["fail", "afail", "nest"])
def test_eager_mode_raises_after_sending_the_signal(jobs, settings, finished, name):
    use_immediate(settings, EAGER=True)
    task = getattr(jobs, name)

    with pytest.raises(KeyError, match="declined"):
        task.enqueue()
    with pytest.raises(KeyError, match="declined"):
        async_to_sync(task.aenqueue)()
    assert finished[-1].status == "FAILED"


def test_eager_task_may_return_any_value(jobs, settings):
    use_immediate(settings, EAGER=True)

    assert jobs.return_object.enqueue().return_value is None


def test_calls_can_be_counted(jobs, published_messages):
    enqueue_many(jobs.charge, [(1,), (1,), (2,)])
    jobs.restock.enqueue(5)

    published_messages.assert_enqueued(jobs.charge, count=3)
    published_messages.assert_enqueued(jobs.charge, 1, count=2)
    published_messages.assert_enqueued(jobs.charge, 3, count=0)
    published_messages.assert_enqueued(jobs.restock, count=5)  # The task's own argument.
    with pytest.raises(AssertionError, match="0 times"):
        published_messages.assert_enqueued(jobs.charge, count=0)
    with pytest.raises(TypeError, match="don't fit"):
        published_messages.assert_enqueued(jobs.charge, ordre=1, count=0)


@pytest.mark.django_db
@pytest.mark.parametrize(
    "check",
    [
        lambda published, task: published.assert_enqueued(task, count=0),
        lambda published, task: published.assert_enqueued(task, 1, count=0),
        lambda published, task: published.assert_published(task.module_path, count=0),
        lambda published, _: published.assert_nothing_published(),
    ],
)
def test_assertion_warns_about_an_uncommitted_task(jobs, check):
    with capture_published() as published:
        jobs.charge.enqueue(1)

    with pytest.warns(RuntimeWarning, match="charge.*captureOnCommitCallbacks") as caught:
        check(published, jobs.charge)
    assert caught[0].filename == __file__
    with warnings.catch_warnings(action="error"):
        check(published, jobs.charge)


@pytest.mark.django_db
def test_correct_assertions_do_not_warn(jobs, django_capture_on_commit_callbacks, recwarn):
    jobs.charge.enqueue(1)
    with capture_published() as published:
        published.assert_nothing_published()
        with django_capture_on_commit_callbacks(execute=True), transaction.atomic():
            jobs.charge.enqueue(2)
            published.assert_nothing_published()
        jobs.charge.enqueue(3)
        published.assert_enqueued(jobs.charge, 2, count=1)

    assert RuntimeWarning not in [warning.category for warning in recwarn]


@pytest.mark.parametrize("backend", ["queue", "immediate"])
@pytest.mark.parametrize(
    ("value", "group"),
    [(float("nan"), None), ("x" * 2_000_000, None), ("\udc80", None), (1, "g" * 5000)],
    ids=["nan", "large", "surrogate", "group"],
)
def test_rejected_value_names_the_task(jobs, settings, backend, value, group):
    if backend == "immediate":
        use_immediate(settings, STRICT=True)

    with pytest.raises(InvalidMessage) as caught:
        jobs.charge.using(group=group).enqueue(value)

    assert str(caught.value).count("ported_jobs.charge") == 1
    assert "django.tasks" not in str(caught.value)


def test_copies_keep_their_fields_but_not_a_patch(jobs, published_messages):
    @dataclass(frozen=True, slots=True, kw_only=True)
    class TenantTask(GroupTask):
        tenant: str = ""

    options = {"priority": 0, "backend": "default", "queue_name": "default", "run_after": None}
    subclassed = TenantTask(func=jobs.charge.func, group="{order}", tenant="acme", **options)
    with mock.patch.object(jobs.charge, "enqueue"):
        copied = copy.copy(jobs.charge)

    copied.enqueue(1)
    result = subclassed.enqueue(2)

    assert copied == jobs.charge
    assert (result.task.tenant, result.task.group, subclassed.group) == ("acme", "2", "{order}")
    assert [message.group for message in published_messages] == [None, "2"]


def test_task_is_validated_again_if_the_backends_features_are_patched(jobs):
    backend = jobs.afail.get_backend()

    with mock.patch.multiple(backend, supports_async_task=False), pytest.raises(compat.InvalidTask):
        backend.validate_task(jobs.afail)
