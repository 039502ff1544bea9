"""Hook key isolation and cleanup into Django's test runner.

The runner sends no signals, so a test run has to be detected indirectly. `manage.py test` is
recognised from the command line when the apps are ready. Other ways of starting the runner are
detected during the system checks, just before the first test.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import sys
from typing import Any

from django.dispatch import Signal

from groupqueue import conf
from groupqueue.common import key_prefix_for_tests

test_starting = Signal()
"""Lets higher layers forget what the previous test enqueued."""


def install() -> None:
    """Give this test run and its parallel workers their own Redis keys, and delete them at exit.

    Does nothing outside tests, or if the hooks are already installed.
    """
    if not key_prefix_for_tests.is_django_test_run() or not key_prefix_for_tests.current():
        return
    runner: Any = importlib.import_module("django.test.runner")
    if runner.ParallelTestSuite.init_worker is not runner._init_worker:
        return
    runner.ParallelTestSuite.init_worker = init_worker
    atexit.register(_delete_test_keys)
    _wrap_test_cases()
    # The project may have published at import time and cached the non-test prefix.
    conf.reset()


def init_worker(*args: Any) -> None:
    """Initialise a `manage.py test --parallel` worker and give it its own key prefix."""
    from multiprocessing.util import Finalize  # noqa: PLC0415 - only needed in tests

    runner: Any = importlib.import_module("django.test.runner")
    runner._init_worker(*args)
    key_prefix_for_tests.begin(str(runner._worker_id))
    conf.reset()
    _wrap_test_cases()  # A spawned worker hasn't inherited this.
    # multiprocessing workers don't run atexit hooks.
    Finalize(None, _delete_test_keys, exitpriority=1)


def reset_queues() -> None:
    """Empty the queues that PRESET or GROUPQUEUE_RESET_BETWEEN_TESTS resets before a test."""
    test_starting.send(None)
    if conf.resets_between_tests():
        from groupqueue.transport import cleanup_after_tests  # noqa: PLC0415 - loads the driver

        cleanup_after_tests.reset_queues()


@functools.cache
def _wrap_test_cases() -> None:
    # pytest resets the queues earlier, so that the messages of fixtures are kept.
    if not conf.resets_between_tests() or "groupqueue.pytest_plugin" in sys.modules:
        return
    test_case = importlib.import_module("unittest").TestCase
    original = test_case.run

    @functools.wraps(original)
    def run(*args: Any, **kwargs: Any) -> Any:
        reset_queues()
        return original(*args, **kwargs)

    test_case.run = run


def _delete_test_keys() -> None:
    if key_prefix_for_tests.needs_cleanup():
        from groupqueue.transport import cleanup_after_tests  # noqa: PLC0415 - loads the driver

        cleanup_after_tests.clear()
