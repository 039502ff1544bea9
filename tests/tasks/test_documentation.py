"""Check the guide and the reference for tasks against the code."""

from __future__ import annotations

import ast
import enum
import json
import shlex
import sys
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
from django.db import transaction
from django.http import QueryDict
from django.test import RequestFactory
from django.utils import timezone
from django.utils.safestring import mark_safe

from groupqueue import Retry, get_queue
from groupqueue.conf.schema import TASK_KEYS
from groupqueue.testing import run_until_empty
from tests.configuration import configure_queue
from tests.management.conftest import run_cli
from tests.markdown import DOCS, blocks, coded, rows, section
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import claim_all

PAGE = DOCS / "how-to/tasks.md"
Source = enum.Enum("Source", {"SHOP": "shop"}, type=str)


def test_options_table_matches_defaults() -> None:
    options = rows(DOCS / "reference/tasks.md", "Backend options")
    table = {coded(key)[0]: coded(default)[0] for key, default, _ in options}

    assert {name: ast.literal_eval(default) for name, default in table.items()} == {
        name: key.default for name, key in TASK_KEYS.items()
    }


@pytest.mark.usefixtures("default_client")
def test_examples_run(define: Define) -> None:
    definitions, calls, *_ = blocks(PAGE.read_text(), "python")
    shop = define(definitions.text, "shop.tasks")

    result = calls.run()["result"]

    assert run_until_empty().processed == 2
    assert shop.close_order.get_result(result.id).status == "SUCCESSFUL"


@pytest.mark.usefixtures("default_client")
def test_example_of_argument_types_runs(define: Define, finished: list[Any]) -> None:
    definition, call = blocks(section(PAGE, "Task arguments"), "python")
    define(definition.text, "shop.tasks")
    call.run()

    run_until_empty()

    assert finished[0].return_value == "14.90 is due on 01 May"


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("default_client")
def test_example_view_enqueues_its_task(define: Define, rf: RequestFactory) -> None:
    shop = define(blocks(PAGE.read_text(), "python")[0].text)
    [view] = blocks(section(PAGE, "Enqueuing in a transaction"), "python")
    with mock.patch.dict(sys.modules, {"shop.tasks": shop}):
        return_order = view.run()["return_order"]

    task_id = json.loads(return_order(rf.post("/"), 17).content)["task"]
    run_until_empty()

    assert shop.refund.get_result(task_id).return_value == "order 17 gets back 2.50"


@pytest.mark.usefixtures("default_client")
def test_example_of_the_context_runs(define: Define) -> None:
    [example] = blocks(section(PAGE, "The task's context"), "python")
    result = define(example.text).notify_warehouse.enqueue(17)

    run_until_empty()

    result.refresh()
    assert result.return_value == f"call {result.id}, attempt 1, for order 17"


@pytest.mark.usefixtures("default_client")
def test_celery_guide_finds_the_last_attempt_despite_snoozes(define: Define) -> None:
    guide = (DOCS / "how-to/migrate-from-celery.md").read_text()
    [example] = [block for block in blocks(guide, "python") if "await_payment" in block.text]
    bank = mock.Mock()
    bank.is_open.side_effect = [False, False, True] * 4
    bank.is_paid.return_value = False
    result = define(example.text, bank=bank, Retry=Retry).await_payment.enqueue(17)

    for _ in range(9):  # Each run stops at a snooze.
        run_until_empty(advance_parked=True)

    result.refresh()
    assert (result.return_value, bank.is_paid.call_count, result.attempts) == ("unpaid", 4, 12)


@pytest.mark.usefixtures("default_client")
def test_table_of_conversions_shows_what_arrives(define: Define) -> None:
    jobs = define("@task\ndef job(value): calls.append(value)")
    names = {"QueryDict": QueryDict, "mark_safe": mark_safe, "Source": Source}
    table = rows(DOCS / "reference/tasks.md", "Arguments")
    assert len(table) == 6

    for passed, received, _advice in table:
        jobs.job.enqueue(eval(coded(passed)[-1], names))
        run_until_empty()

        value, expected = jobs.calls.pop(), ast.literal_eval(coded(received)[0])
        assert (type(value), value) == (type(expected), expected)


@pytest.mark.usefixtures("default_client")
def test_split_limit_for_urgent_calls_adds_up(define: Define) -> None:
    table = rows(DOCS / "reference/concurrency.md", "With other features")
    [advice] = [effect for feature, effect in table if feature == "`priority`"]
    declared, using = coded(advice)
    job = define(f"@task({declared})\ndef job(): ...").job

    for variant in [job, eval(f"job{using}")] * 4:
        variant.enqueue()

    assert len(claim_all()) == 3


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("default_client")
def test_upgrade_guide_finds_the_renamed_groups(define: Define, settings: Any) -> None:
    configure_queue(settings, OUTBOX=True)
    old_form = "{state}:Source.{source.name}"  # What "{state}:{source}" gave in 0.3.0.
    source = """
        @task(group=old_form)
        def ordered(state, source): ...

        @task(concurrency=2, concurrency_key=old_form)
        def limited(state, source): ...
        """
    jobs = define(source, old_form=old_form)
    failed = jobs.ordered.enqueue("dead", Source.SHOP)
    get_queue().skip(failed.task.group, failed.id)
    jobs.ordered.enqueue("queued", Source.SHOP)
    jobs.limited.enqueue("limited", Source.SHOP)
    jobs.ordered.using(run_after=timezone.now() + timedelta(days=1)).enqueue("later", Source.SHOP)
    with transaction.atomic():
        jobs.ordered.enqueue("unsent", Source.SHOP)
        transaction.get_connection().run_on_commit.clear()  # As if the process had died.

    guide = (DOCS / "upgrading-older.md").read_text().splitlines()
    commands = [line for line in guide if "group_queues" in line and line.endswith(" Source.")]
    output = "".join(run_cli(*shlex.split(line.split("|")[0])[3:]).stdout for line in commands)

    for state in ("dead", "queued", "limited", "later", "unsent"):
        assert f"{state}:Source.SHOP" in output
