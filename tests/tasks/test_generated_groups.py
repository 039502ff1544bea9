"""Tests for generated groups, and for which messages "halt_named" dead-letters."""

from __future__ import annotations

import pytest

from groupqueue import get_queue, handler, publish
from groupqueue.core.generated_groups import COALESCE_PREFIX, CONCURRENCY_PREFIX, generate_group
from groupqueue.core.message_validation import validate_group
from groupqueue.exceptions import HandlerError, InvalidMessage
from groupqueue.periodic import run_now
from groupqueue.tasks.compat import InvalidTask
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import run_failures
from tests.tasks.schedule_helpers import EVERY, tick

pytestmark = pytest.mark.usefixtures("default_client")


def test_any_key_gives_a_valid_and_distinct_name() -> None:
    keys = ["a", "\udc80", "é" * 600 + "a", "é" * 600 + "b", "a" + "é" * 600]

    names = [validate_group(generate_group(CONCURRENCY_PREFIX, key)) for key in keys]

    assert names[0] == "groupqueue:concurrency:a"
    assert len(set(names)) == len(keys)


@pytest.mark.parametrize("prefix", [CONCURRENCY_PREFIX, COALESCE_PREFIX])
def test_projects_cannot_name_a_generated_group(define: Define, prefix: str) -> None:
    name = generate_group(prefix, "key")
    job = define("@task(group='{name}')\ndef job(name): pass").job

    with pytest.raises(InvalidMessage, match="reserved"):
        job.enqueue(name)
    with pytest.raises(InvalidMessage, match="reserved"):
        publish("orders.paid", {}, group=name)
    with pytest.raises(InvalidTask, match="reserved"):
        define("@task(every=60, group=group)\ndef job(): pass", group=name)
    with pytest.raises(HandlerError, match="reserved"):
        handler("reports.due", every=60, group=name)(lambda delivery: None)


def test_halt_named_tells_ticks_from_ordinary_calls(define: Define) -> None:
    options = "every=EVERY, group='ledger', max_attempts=1, on_exhausted='halt_named'"
    job = define(f"@task({options})\ndef job(): 1 / 0", EVERY=EVERY).job

    tick()
    run_now(get_queue(), "tests.jobs.job")
    job.enqueue()

    assert run_failures() == ["dead", "dead", "halt"]
