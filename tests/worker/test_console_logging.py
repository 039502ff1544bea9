"""Tests for how the worker's terminal and its log records combine with a project's logging."""

from __future__ import annotations

import re

import pytest

from tests.markdown import DOCS, blocks
from tests.worker.developer_site import Site, find_outcomes

CONSOLE = {"class": "logging.StreamHandler"}
BASE = {"version": 1, "disable_existing_loggers": False, "handlers": {"console": CONSOLE}}
ROOT_WARNINGS = BASE | {"root": {"handlers": ["console"], "level": "WARNING"}}
CONFIGURATIONS = {
    "cookiecutter-django": BASE
    | {
        "formatters": {"verbose": {"format": "%(levelname)s %(module)s %(thread)d %(message)s"}},
        "handlers": {"console": CONSOLE | {"level": "DEBUG", "formatter": "verbose"}},
        "root": {"handlers": ["console"], "level": "INFO"},
    },
    "Django's manual": ROOT_WARNINGS
    | {"loggers": {"django": {"handlers": ["console"], "level": "INFO", "propagate": False}}},
}
LOGGING_TASK = """
import logging

@task(group="noisy", max_attempts=2, backoff=(0.01, 0.01))
def noisy():
    logging.warning("about to fail")
    check()
"""
TRACKER = """
import logging

def track(record):
    print("tracked", getattr(record, "action", ""), "executor.py" in (record.exc_text or ""))

logging.getLogger().addHandler(tracker := logging.Handler())
tracker.emit = track
"""
REQUEST_IDS = """
import logging
from shop.middleware import request_id

def add_id(record):
    record.request_id = request_id.get()
    return True

console = logging.StreamHandler()
console.addFilter(add_id)
console.setFormatter(logging.Formatter("[%(request_id)s] %(message)s"))
logging.getLogger("groupqueue").addHandler(console)
"""


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long) for name in CONFIGURATIONS] + ["none"]
)
def test_each_attempt_is_printed_once_beside_a_root_console(site: Site, name: str) -> None:
    site.create()
    site.append("shop/tasks.py", LOGGING_TASK)
    if name != "none":  # The task's own record then adds the console.
        site.append("mysite/settings.py", f"LOGGING = {CONFIGURATIONS[name]!r}")
        site.append("shop/handlers.py", TRACKER)
    site.call("noisy.enqueue(); ship.enqueue(1)")

    worker = site.start("default")
    worker.wait_for_logged("restart the worker first")
    worker.wait_for_logged("succeeded")
    log = worker.stop().log

    outcomes = [outcome for _name, outcome in find_outcomes(log, "noisy")]
    assert outcomes == ["failed", "failed", "halted"]
    assert log.count("Traceback") == log.count("is stopping") == 1
    assert log.count("about to fail") == 2
    assert not re.search("executor.py|Task id=|Task failed", log)
    if name != "none":
        assert "tracked message_failed True" in worker.printed
        assert "tracked group_halted True" in worker.printed


@pytest.mark.long
def test_implicit_console_repeats_nothing_without_debug(site: Site) -> None:
    site.create(debug=False)
    site.append("shop/tasks.py", LOGGING_TASK)
    site.call("noisy.enqueue()")

    worker = site.start("default")
    worker.wait_for_logged("halted group")
    log = worker.stop().log

    assert log.count("Traceback") == log.count("halted group") == 1
    assert log.count("about to fail") == log.count("Task failed") == 2


@pytest.mark.long
@pytest.mark.parametrize("debug", [False, True], ids=["root", "groupqueue with DEBUG"])
def test_chosen_console_receives_whole_records(site: Site, *, debug: bool) -> None:
    site.create(debug=debug)
    own_logger = BASE | {"loggers": {"groupqueue": {"handlers": ["console"]}}}
    site.append("mysite/settings.py", f"LOGGING = {own_logger if debug else ROOT_WARNINGS!r}")
    site.call("send.enqueue(True)")

    log = site.burst().log

    assert re.search(r"^Task 'shop.tasks.send' halted group .*\nTraceback.*\n.*executor", log, re.M)
    assert find_outcomes(log, "Ada's mail") == []


@pytest.mark.long
def test_lines_bypass_the_record_factory(site: Site) -> None:
    site.create()
    site.append(
        "shop/handlers.py",
        "import logging\n"
        "def create(*args, **kwargs):\n"
        "    record = logging.LogRecord(*args, **kwargs)\n"
        "    record.app = record.name.partition('.')[0]\n"
        "    return record\n"
        "logging.setLogRecordFactory(create)",
    )
    site.call("ship.enqueue(1)")

    assert find_outcomes(site.burst().log, "order-1") == [("ship", "succeeded")]


def add_request_ids(site: Site) -> None:
    site.create(debug=False)
    middleware, settings, *_ = blocks((DOCS / "how-to/middleware.md").read_text(), "python")
    site.project.write(middleware, settings)
    for_mail = 'GROUPQUEUE["mail"]["MIDDLEWARE"] = GROUPQUEUE["default"]["MIDDLEWARE"]'
    site.append("mysite/settings.py", for_mail)
    site.append("shop/handlers.py", REQUEST_IDS)


def enqueue_in_request(site: Site, request: str, call: str) -> None:
    site.call(f"from shop.middleware import request_id; request_id.set({request!r}); {call}")


def test_exhausted_calls_are_logged_with_their_request_ids(site: Site) -> None:
    add_request_ids(site)
    enqueue_in_request(site, "async", "send.enqueue(True)")
    enqueue_in_request(site, "sync", "export.enqueue()")

    log = site.burst().log

    assert "[async] Task 'shop.tasks.send' halted group" in log
    assert re.search(r"\[sync\] Task 'shop.tasks.export' .* was dead-lettered", log)
    assert "[none] Worker" in log.rpartition("card declined")[2]


@pytest.mark.long
def test_timeout_has_its_request_id_or_says_how_to_find_it(site: Site) -> None:
    add_request_ids(site)
    enqueue_in_request(site, "request-17", "hang.enqueue()")

    log = site.start("default").wait_for_logged("group_queues retry slow")

    assert re.search(r"\[request-17\] Task 'shop.tasks.hang' .* timed out after", log)
    [command] = re.findall(r"halted group .*? run `(.*?)`", log)
    assert "request-17" in site.project.run(command)
