"""Compare ImmediateBackend with the real backend, and with the manual's table of differences."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import NamedTuple
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.http import Http404
from django.utils import timezone

from groupqueue import Snooze, signals
from groupqueue.exceptions import UnknownQueue
from groupqueue.tasks import cancel, compat, enqueue_many, get_progress, immediate, report_progress
from groupqueue.tasks.schedules import find_schedules
from groupqueue.testing import run_until_empty
from tests.configuration import configure_queue, use_immediate
from tests.markdown import DOCS, blocks, rows

JOB = """
@task(**options)
def job(n):
    work(n)
    calls.append(n)
    return n
"""


class Shop:
    """Declares a task, and runs it on either backend."""

    def __init__(self, define, settings):
        self.define = define
        self.settings = settings

    def declare(self, work=lambda _: None, **options):
        self.jobs = self.define(JOB, work=work, options=options)
        return self.jobs.job

    def run(self, *, skip_delays=True):
        """Run any waiting calls, and return the arguments of all that have succeeded."""
        run_until_empty(advance_parked=skip_delays, raise_errors=False)
        return self.jobs.calls


class RecordingMiddleware:
    seen = mock.Mock()

    def publishing(self, message, queue):
        self.seen()


@pytest.fixture
def shop(define, settings):
    return Shop(define, settings)


@pytest.fixture(params=["GroupQueueBackend", "ImmediateBackend"])
def backend(request, settings, default_client, transactional_db):
    options = {"EAGER": True, "STRICT": True, "ON_COMMIT": True}
    path = f"groupqueue.tasks.{request.param}"
    settings.TASKS = {"default": {"BACKEND": path, "QUEUES": [], "OPTIONS": options}}
    return request.param


@contextlib.contextmanager
def receiving(signal, function):
    def receive(**_):
        function()

    signal.connect(receive)
    try:
        yield
    finally:
        signal.disconnect(receive)


def raise_once(shop, error):
    shop.declare(mock.Mock(side_effect=[error, None])).enqueue(1)
    shop.run()  # This stops at a snooze.
    return shop.run()


def nest(shop, **options):
    job = shop.declare(lambda n: n == 1 and job.enqueue(2), **options)
    job.enqueue(1)
    return shop.run()


def repeat(shop, **options):
    enqueue_many(shop.declare(**options), [(1,), (1,)])
    return shop.run()


def prioritize(shop):
    job = shop.declare()
    job.enqueue(1)
    job.using(priority=100).enqueue(2)
    return shop.run()


def delay(shop):
    shop.declare(expires_in="2h").using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)
    return shop.run(skip_delays=False)


def is_atomic(shop):
    seen = []
    shop.declare(lambda _: seen.append(connection.in_atomic_block), once=True).enqueue(1)
    shop.run()
    return seen


def count_schedules(shop):
    shop.define("@task(every='1h')\ndef job(): ...")
    return len(find_schedules())


def read_progress(shop):
    result = shop.declare(report_progress).enqueue(1)
    shop.run()
    progress = get_progress(result)
    return progress and progress.done


def cancel_before_the_commit(shop):
    with transaction.atomic():
        is_cancelled = cancel(shop.declare().enqueue(1))
    return is_cancelled, shop.run()


def count_hooks(shop):
    configure_queue(shop.settings, MIDDLEWARE=[f"{__name__}.RecordingMiddleware"])
    RecordingMiddleware.seen.reset_mock()
    with receiving(signals.message_published, RecordingMiddleware.seen):
        shop.declare().enqueue(1)
    return RecordingMiddleware.seen.call_count


def break_a_receiver(shop):
    with receiving(compat.task_started, mock.Mock(side_effect=KeyError)):
        shop.declare().enqueue(1)
        return shop.run()


def hide_the_task(shop):
    job = shop.declare()
    del shop.jobs.job
    job.enqueue(1)
    return shop.run()


class Difference(NamedTuple):
    """A scenario, and what it returns or raises on each backend."""

    scenario: object
    production: object
    immediate: object


DIFFERENCES = {
    "A task's exception": Difference(lambda shop: raise_once(shop, KeyError), [1], KeyError),
    "`Snooze`": Difference(lambda shop: raise_once(shop, Snooze(60)), [1], Snooze),
    "`group`": Difference(lambda shop: nest(shop, group="g"), [1, 2], [2, 1]),
    "`concurrency`": Difference(lambda shop: nest(shop, concurrency=1), [1, 2], [2, 1]),
    "`priority`": Difference(prioritize, [2, 1], [1, 2]),
    "`run_after`, `expires_in`": Difference(delay, [], [1]),
    "`coalesce`, `window`": Difference(
        lambda shop: repeat(shop, coalesce=True, window=5), [1], [1, 1]
    ),
    "`dedup_key`": Difference(lambda shop: repeat(shop, dedup_key="k"), [1], [1, 1]),
    "`once`": Difference(is_atomic, [True], [False]),
    "`cron`, `every`": Difference(count_schedules, 1, 0),
    "`get_progress()`": Difference(read_progress, 1, None),
    "`cancel()`": Difference(cancel_before_the_commit, (True, []), (False, [1])),
    "Middleware and groupqueue's signals": Difference(count_hooks, 2, 0),
    "An error in a receiver of Django's signals": Difference(break_a_receiver, [1], KeyError),
    "A task that workers can't import": Difference(hide_the_task, compat.InvalidTask, [1]),
}


def test_each_documented_difference_has_a_scenario():
    table = rows(DOCS / "reference/testing.md", "Differences from production")

    assert [feature for feature, _, _ in table] == list(DIFFERENCES)


@pytest.mark.parametrize("feature", DIFFERENCES)
def test_backends_differ_as_documented(shop, backend, feature):
    difference = DIFFERENCES[feature]
    expected = difference.immediate if backend == "ImmediateBackend" else difference.production

    if isinstance(expected, type):
        with pytest.raises(expected):
            difference.scenario(shop)
    else:
        assert difference.scenario(shop) == expected


@pytest.mark.usefixtures("backend")
def test_both_wait_for_the_commit_and_forget_a_rollback(shop, settings):
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    job = shop.declare()
    with transaction.atomic():
        kept = job.enqueue(1)
        with contextlib.suppress(KeyError), transaction.atomic():
            discarded = job.enqueue(2)
            raise KeyError
        assert (shop.jobs.calls, kept.enqueued_at) == ([], None)
        waiting = job.get_result(kept.id)

    assert shop.run() == [1]
    assert waiting.status == "READY"
    async_to_sync(waiting.arefresh)()
    assert (waiting.status, waiting.attempts, waiting.return_value) == ("SUCCESSFUL", 1, 1)
    with pytest.raises(compat.TaskResultDoesNotExist):
        job.get_result(discarded.id)


@pytest.mark.usefixtures("backend")
def test_both_keep_failures_but_no_result_without_a_retention(shop, finished):
    job = shop.declare(mock.Mock(side_effect=KeyError), max_attempts=1)
    with contextlib.suppress(KeyError):
        job.enqueue(1)
    shop.run()
    assert job.get_result(finished[0].id).errors[0].exception_class is KeyError

    result = shop.declare(result_retention=0).enqueue(1)
    shop.run()
    with pytest.raises(compat.TaskResultDoesNotExist):
        result.refresh()


@pytest.mark.usefixtures("backend")
def test_both_reject_an_unknown_queue(shop):
    with pytest.raises(UnknownQueue, match="defualt"):
        shop.declare(queue_name="defualt").enqueue(1)


@pytest.mark.django_db
@pytest.mark.parametrize("options", [{}, {"ON_COMMIT": False}, {"ON_COMMIT": True}])
def test_only_an_explicit_on_commit_defers_the_task(
    shop, settings, django_capture_on_commit_callbacks, options
):
    use_immediate(settings, **options)
    with django_capture_on_commit_callbacks(execute=True):
        result = async_to_sync(shop.declare().aenqueue)(1)
        assert result.is_finished != options.get("ON_COMMIT", False)

    assert result.return_value == 1


def test_latest_results_are_shared_by_threads(shop, settings, monkeypatch):
    monkeypatch.setattr(immediate, "MAX_RESULTS", 2)
    use_immediate(settings, EAGER=True, ON_COMMIT=True)  # This test can't use the database.
    job = shop.declare()
    with ThreadPoolExecutor(1) as pool:
        oldest, *latest = pool.map(job.enqueue, [1, 2, 3])

    assert [job.get_result(result.id).return_value for result in latest] == [2, 3]
    with pytest.raises(compat.TaskResultDoesNotExist):
        oldest.refresh()


def test_export_page_shows_an_eager_result(define, settings):
    use_immediate(settings, EAGER=True)
    tasks, views, *_ = blocks((DOCS / "recipes/export-page.md").read_text(), "python")
    export = define(tasks.text).export
    page = define(views.text.replace("shop.tasks", "tests.jobs"), "tests.export_page")
    page.render = lambda _request, _template, context: context
    request = mock.Mock(method="GET", user=mock.Mock(pk=7))

    context = page.show_export(request, export.enqueue(7).id)

    assert context["result"].return_value == "/media/exports/7.csv"
    with pytest.raises(Http404):
        page.show_export(request, "unknown")


def test_errors_name_the_eager_option(shop, settings):
    use_immediate(settings)
    job = shop.declare()

    with pytest.raises(compat.InvalidTask, match="EAGER"):
        job.using(run_after=timezone.now())
    with pytest.raises(NotImplementedError, match="EAGER"):
        job.enqueue(1).refresh()


def test_patching_delay_gives_a_short_error_that_names_enqueue(shop, monkeypatch):
    job = shop.declare()
    short_error = r"^.{,60}enqueue.{,60}$"

    with pytest.raises(AttributeError, match=short_error):
        mock.patch.object(job, "delay").start()
    with pytest.raises(AttributeError, match=short_error):
        monkeypatch.setattr(job, "delay", print)
