"""Tests for pickling tasks and results, as process pools and `cache.set()` do."""

import copy
import multiprocessing
import pickle
from concurrent.futures import ProcessPoolExecutor
from decimal import Decimal

import django
import pytest

from groupqueue.tasks.compat import InvalidTask
from tests.configuration import configure_tasks
from tests.tasks import shop


@pytest.mark.parametrize("source", ["decorator", "settings"])
@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": 2, "concurrency_key": lambda n: f"tenant:{n}"},
        {"dedup_key": lambda n: f"key:{n}"},
        {"group": lambda n: f"order:{n}"},
        {"group": lambda n: f"order:{n}" if n else None},
    ],
)
def test_unpickled_result_keeps_the_functions_of_its_task(
    define, settings, published_messages, options, source
):
    if source == "settings":
        configure_tasks(settings, TASK_OPTIONS={"*": options})
        options = {}
    job = define("@task(**options)\ndef job(n): ...", options=options).job.using(priority=9)
    result = job.enqueue(0)

    loaded = pickle.loads(pickle.dumps(result))
    loaded.task.enqueue(1)
    job.enqueue(1)

    _, again, expected = published_messages
    assert (loaded.id, loaded.args) == (result.id, [0])
    assert str(again) == str(expected)


def test_lambda_from_using_is_copied_but_must_be_passed_again_after_pickling(
    define, published_messages
):
    job = define("@task\ndef job(n): ...").job
    result = job.using(dedup_key=lambda n: f"key:{n}").enqueue(0)

    copy.copy(result.task).enqueue(1)
    copy.deepcopy(result).task.enqueue(2)
    loaded = pickle.loads(pickle.dumps(result))
    with pytest.raises(InvalidTask, match="pass it again"):
        loaded.task.enqueue(3)

    assert [message.dedup_key for message in published_messages] == ["key:0", "key:1", "key:2"]


@pytest.mark.parametrize("method", ["call", "acall", "apply", "aapply", "enqueue", "get_result"])
def test_methods_of_a_task_can_be_pickled(method):
    job = shop.ship.using(priority=9, group="parcels")

    loaded = pickle.loads(pickle.dumps(getattr(job, method)))

    assert loaded.__func__ is getattr(job, method).__func__
    assert (loaded.__self__, loaded.__self__.priority) == (job, 9)


def test_unpickled_task_keeps_its_context_types_and_errors(define):
    job = define(
        "@task(takes_context=True)\ndef job(context, price): raise OSError(repr(price))"
    ).job

    result = pickle.loads(pickle.dumps(job)).apply(Decimal("9.90"))

    assert pickle.loads(pickle.dumps(result)).errors[-1].message == "Decimal('9.90')"


def test_task_that_a_deploy_has_removed_cannot_be_unpickled(define):
    pickled = pickle.dumps(define("@task\ndef job(): ...").job)
    define("def job(): ...")

    # Django 6.1 raises ValueError.
    with pytest.raises((InvalidTask, ValueError), match=r"tests\.jobs\.job"):
        pickle.loads(pickled)


@pytest.mark.slow
def test_process_pool_can_call_a_task():
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, initializer=django.setup) as pool:
        assert pool.submit(shop.charge.call, 17, 250).result() == {"charged": 250}
        assert pool.submit(shop.note.call, "declared with Django's decorator").result() is None
