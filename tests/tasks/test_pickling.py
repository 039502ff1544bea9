"""Tests for pickling results, as `cache.set()` does."""

import copy
import pickle

import django
import pytest

from groupqueue.tasks.compat import InvalidTask
from tests.tasks.test_options import configure

pytestmark = pytest.mark.skipif(django.VERSION < (6, 1), reason="requires Django 6.1")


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
        configure(settings, TASK_OPTIONS={"*": options})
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
