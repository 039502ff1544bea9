"""Hook key isolation and cleanup into Django's test runner.

The runner sends no signals, so a test run has to be detected indirectly. `manage.py test` is
recognised from the command line when the apps are ready. Other ways of starting the runner are
detected during the system checks, just before the first test.
"""

from __future__ import annotations

import atexit
import importlib
from typing import Any

from groupqueue import conf
from groupqueue.common import key_prefix_for_tests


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
    # The project may have published at import time and cached the non-test prefix.
    conf.reset()


def init_worker(*args: Any) -> None:
    """Initialise a `manage.py test --parallel` worker and give it its own key prefix."""
    from multiprocessing.util import Finalize  # noqa: PLC0415 - only needed in tests

    runner: Any = importlib.import_module("django.test.runner")
    runner._init_worker(*args)
    key_prefix_for_tests.begin(str(runner._worker_id))
    conf.reset()
    # multiprocessing workers don't run atexit hooks.
    Finalize(None, _delete_test_keys, exitpriority=1)


def _delete_test_keys() -> None:
    if key_prefix_for_tests.needs_cleanup():
        from groupqueue.transport import cleanup_after_tests  # noqa: PLC0415 - loads the driver

        cleanup_after_tests.clear()
