"""Register the handlers of the two topics that tasks share.

Projects import this module by its path. The code that runs a task is in worker/tasks/.
"""

from __future__ import annotations

from typing import Any, NoReturn

from groupqueue.conf import get_backend_alias
from groupqueue.core.delivery import Delivery
from groupqueue.exceptions import HandlerError, UnknownTask
from groupqueue.handlers import Handler, handler
from groupqueue.tasks import checks, options  # noqa: F401 - registers a system check
from groupqueue.tasks.descriptions import describe_task
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.rerunning import enqueue_again
from groupqueue.tasks.schedules import find_schedules
from groupqueue.tasks.serialization import ASYNC_TOPIC, TOPIC
from groupqueue.tasks.signatures import check_stored_arguments

# During a deploy, an old worker may receive a task or an argument that only the new code defines.
# Retry for about an hour.
ON_ERROR: Any = {UnknownTask: {"max_attempts": 20}}


@handler(TOPIC, on_error=ON_ERROR)
def run(_delivery: Delivery) -> None:
    """Stand for all sync tasks. Workers call a copy that has the task's function and options."""
    _reject_call()


@handler(ASYNC_TOPIC, on_error=ON_ERROR)
async def arun(_delivery: Delivery) -> None:
    """Stand for all async tasks."""
    _reject_call()


def _reject_call() -> NoReturn:
    raise HandlerError(
        "tasks can only be run by run_group_workers and run_until_empty(). If your backend is a"
        " subclass, import groupqueue.tasks.running in an app's handlers module"
    )


def _find_variant(path: str) -> Handler[Any] | None:
    """Return a handler with the options that a task has on its own backend."""
    try:
        task = load_task(path)
        task_options = options.get_options(task, task.backend)
        return options.build_variant(run, path, task.func, task.backend, task_options)
    except Exception:  # Workers report this as the message's error.
        return None


def _find_once_database(payload: Any) -> str | None:
    try:
        alias = get_backend_alias(payload)
        once = options.get_options(load_task(payload["task"]), alias).get("once")
        return str(options.get_once_database(once, alias)) if once else ""
    except Exception:  # A worker may have other code, and be able to run the task.
        return None


# The Tasks framework is optional, so other packages reach this one through these attributes.
for _base in (run, arun):
    _base.check_arguments = check_stored_arguments
    _base.enqueue_again = enqueue_again
# These find the async tasks too, so only one of the handlers has them.
run.find_variant = _find_variant
run.find_once_databases = options.find_once_databases
run._find_once_database = _find_once_database
run.find_schedules = find_schedules
run._describe_task = describe_task
