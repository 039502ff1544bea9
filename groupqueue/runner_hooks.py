"""What happens at the beginning and the end of a run of Django's own test runner?

It sends no signals. `manage.py test` is known by its name as soon as the apps are ready. Another
program that runs tests is known by the system checks, which come just before the first test.
"""

from __future__ import annotations

import atexit
import importlib
from typing import Any

from groupqueue import conf, key_isolation


def attend() -> None:
    """Keep the run's messages apart, in parallel processes too, and have them deleted at its end.

    Nothing happens when no tests run, and from the second call on.
    """
    if not key_isolation.is_django_test_run() or not key_isolation.current():
        return
    runner: Any = importlib.import_module("django.test.runner")
    if runner.ParallelTestSuite.init_worker is not runner._init_worker:
        return
    runner.ParallelTestSuite.init_worker = begin_parallel_process
    atexit.register(_clear_leftovers)
    # The project may have published before, as it was imported, when this was no test yet.
    conf.reset()


def begin_parallel_process(*arguments: Any) -> None:
    """Begin a process of `manage.py test --parallel`: as Django does, and with its own messages."""
    from multiprocessing.util import Finalize  # noqa: PLC0415 - no site needs it

    runner: Any = importlib.import_module("django.test.runner")
    runner._init_worker(*arguments)
    key_isolation.begin(str(runner._worker_id))
    conf.reset()
    # Such a process ends without atexit.
    Finalize(None, _clear_leftovers, exitpriority=1)


def _clear_leftovers() -> None:
    if key_isolation.needs_cleanup():
        from groupqueue.transport import cleanup  # noqa: PLC0415 - loads the driver

        cleanup.clear()
