"""No button or command lets a later step pass a failed one by surprise.

`test_operator_model.py` tries random sequences of the same actions.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock
from urllib.parse import parse_qsl, urlsplit

import pytest
import redis
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import Client

from groupqueue import BulkJob, DeadLetterFilter, get_queue, publish
from groupqueue.core import calls
from groupqueue.core.inspection import message_counts, recent_dead_letters
from groupqueue.exceptions import ServerUnavailable
from groupqueue.management.subcommands import stats
from groupqueue.reports import effects
from groupqueue.reports.message_details import MessageDetails
from groupqueue.transport import flows
from support.servers import wait_for_next_ms
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import Terminal, run_cli
from tests.management.job_runner import execute_job
from tests.shards.conftest import group_in_shard
from tests.tasks.conftest import Define
from tests.tasks.operated_shop import SOURCE, Shop, answer, pass_two_hours

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(params=[1, 3], ids=["one shard", "three shards"])
def open_shop(
    request: Any, settings: Any, define: Define, admin_client: Client, default_client: redis.Redis
) -> Any:
    options = {"PRESET": "production", "SHARDS": request.param}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    return lambda policy="halt_named": Shop(
        define(SOURCE, policy=policy), admin_client, default_client
    )


# Redriving -------------------------------------------------------------------------------


def test_followers_belong_to_the_row_of_their_failure(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    for number in range(4):
        shop.order(number)
    shop.work("charge")

    for params in ({}, {"topic": "tests.jobs.charge"}, {"error": "KeyError"}):
        [row] = get_page(shop.client, admin_url("errors"), **params).tables["failures"]
        assert (row["Dead letters"].text, "8 later steps" in row["Error"].text) == ("4", True)
    assert "8 later steps" in run_cli("errors").stdout
    kinds = run_cli("errors", "--json").document["dead_letters"]["kinds"]
    assert sum(kind["count"] for kind in kinds) == 12
    [form] = shop.forms("redrive", "errors")
    assert "charge(0), pack(0), ship(0) and 9 more" in form.text
    shop.submit(form)
    shop.work()

    for number in range(4):
        steps = [step for step, order in shop.jobs.calls if order == number]
        assert steps == ["charge", "pack", "ship"]


def test_page_of_a_failure_redrives_its_followers_too(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    charge, _pack, ship = shop.order()
    shop.work("charge")

    assert "ship(17) will run without" in shop.form("redrive", "message", id=ship.id).text
    shop.submit(shop.form("redrive", "message", id=charge.id))

    assert shop.work() == ["charge", "pack", "ship"]


@pytest.mark.parametrize("steps", [("charge", "pack", "ship"), ("pack", "ship", "charge")])
@pytest.mark.parametrize("losses", [(), (0,), (1,), (2,), (0, 1, 2, 3)])
def test_separate_redrives_keep_their_order_across_losses(
    open_shop: Any, steps: tuple[str, ...], losses: tuple[int, ...]
) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")

    for number, step in enumerate((*steps, "none")):
        if number in losses:
            shop.lose_data()
        get_queue().redrive(DeadLetterFilter(topic=f"tests.jobs.{step}"))

    assert shop.work() == ["charge", "pack", "ship"]


def test_deleting_a_failure_frees_its_followers(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")
    outdated = shop.form("redrive", "errors", topic="tests.jobs.charge")
    get_queue().drop(DeadLetterFilter(topic="tests.jobs.charge"))

    assert "Nothing was redriven" in shop.submit(outdated)
    assert "failed step may not have run: 2" in run_cli("redrive", "--all").stderr
    assert shop.work() == ["pack", "ship"]


@pytest.mark.parametrize("options", [(), ("--to-tail",), ("--background",)])
def test_redrive_leaves_the_followers_of_a_repeated_failure(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    monkeypatch.setattr(recent_dead_letters, "MAX_READ_PER_CALL", 1)
    shop = open_shop("dead_letter_group")
    shop.order(17)
    shop.order(18)
    shop.work("charge")
    advice = run_cli("redrive", "--topic", "tests.jobs.charge").stdout
    assert ("--reason group" in advice, "drop" in advice) == (True, False)
    get_queue().pause("order-18")
    shop.work("charge")
    get_queue().resume("order-18")

    output = run_cli("redrive", "--reason", "group", *options).stderr
    shop.run_jobs()
    shop.work()

    assert shop.jobs.calls == [("charge", 18), ("pack", 18), ("ship", 18)]
    output += get_page(shop.client, admin_url("jobs")).html
    assert "earlier step: 2, such as in group order-17" in output
    assert "select their entries" in output
    run_cli("redrive", "--all", *options)
    shop.run_jobs()
    assert shop.work() == ["charge", "pack", "ship"]


@pytest.mark.parametrize("followers", [2, 4], ids=["one call", "several calls"])
def test_failure_just_before_the_script_holds_its_followers_back(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, followers: int
) -> None:
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 3)
    shop = open_shop("dead_letter_group")
    shop.jobs.charge.enqueue(17)
    for _ in range(followers):
        shop.jobs.ship.enqueue(17)
    shop.work("charge")
    run_cli("redrive", "--topic", "tests.jobs.charge")
    build_call = calls.dead_letters.redrive

    def fail_first(*args: Any, **kwargs: Any) -> Any:
        shop.work("charge")
        return build_call(*args, **kwargs)

    monkeypatch.setattr(calls.dead_letters, "redrive", fail_first)

    result = run_cli("redrive", "--reason", "group", "--json")

    assert (result.code, result.document["left"]) == (1, followers)
    assert get_queue().explain("order-17").state == "empty"


def test_follower_waits_for_its_own_chain_but_not_for_an_older_failure(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    get_queue().skip("order-17", shop.jobs.notify.enqueue(17).id)
    wait_for_next_ms(shop.helper.client)
    wait_for_next_ms(shop.helper.client)
    shop.order()
    shop.work("charge")
    shop.lose_data()

    def redrive(step: str, *broken: str) -> Any:
        run_cli("redrive", "--topic", f"tests.jobs.{step}")
        return shop.work(*broken)

    assert redrive("charge") == ["charge"]
    assert redrive("ship") == []
    assert redrive("pack", "pack") == []
    assert redrive("ship") == []
    assert redrive("pack") + redrive("ship") == ["pack", "ship"]


def test_follower_does_not_overtake_a_failure_that_lost_its_place(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")
    wait_for_next_ms(shop.helper.client)
    run_cli("redrive", "--topic", "tests.jobs.charge", "--to-tail")
    shop.work("charge")

    run_cli("redrive", "--all")

    assert shop.work() == ["charge"]


@pytest.mark.parametrize("options", [(), ("--background",)])
def test_follower_does_not_overtake_a_failure_that_waits_at_the_tail(
    open_shop: Any, options: tuple[str, ...]
) -> None:
    shop = open_shop("dead_letter_group")
    shop.order(17)
    shop.order(18)
    shop.work("charge")
    run_cli("redrive", "--topic", "tests.jobs.charge", "--group", "order-17", "--to-tail")

    output = run_cli("redrive", "--all", *options).stderr
    shop.run_jobs()
    shop.work()

    assert "earlier step: 2" in (output or get_queue().jobs()[0].error)
    assert sorted(shop.jobs.calls) == [("charge", 17), ("charge", 18), ("pack", 18), ("ship", 18)]
    run_cli("redrive", "--all")
    assert shop.work() == ["pack", "ship"]


def test_page_of_a_failure_does_not_let_its_followers_pass_another(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    charge, _pack, _ship = shop.order()
    shop.work("charge")
    get_queue().redrive(DeadLetterFilter(topic="tests.jobs.pack"))
    shop.work("pack")

    shop.submit(shop.form("redrive", "message", id=charge.id))

    assert shop.work() == ["charge"]


def test_selection_warns_of_each_step_that_is_passed(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop("dead_letter_group")
    shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.jobs.ship.enqueue(17)
    unselected, _pack, _ship = shop.order(18)
    shop.work("charge")
    pass_two_hours(monkeypatch)
    letters = get_queue().dead_letters().letters
    selected = ",".join(letter.entry for letter in letters if letter.message.id != unselected.id)

    html = get_page(shop.client, admin_url("dead"), action="redrive", selected=selected).html

    assert ">charge(17) expired" in html
    assert ">pack(18) and ship(18) will run without" in html


def test_job_leaves_a_group_whose_earlier_step_fails_again_first(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    shop.order(17)
    shop.order(18)
    shop.work("charge")
    queue = get_queue()
    queue.submit(BulkJob(kind="redrive", filter=DeadLetterFilter()))
    queue.redrive(DeadLetterFilter(topic="tests.jobs.charge", group="order-17"))
    shop.work("charge")

    shop.run_jobs()
    shop.work()

    assert shop.jobs.calls == [("charge", 18), ("pack", 18), ("ship", 18)]
    [job] = queue.jobs()
    assert (job.failed, "order-17" in job.error) == (2, True)


@pytest.mark.parametrize("options", [(), ("--to-tail",)])
def test_slow_redrive_leaves_a_group_whose_earlier_step_fails_again_first(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    shop = open_shop("dead_letter_group")
    shop.order(17)
    shop.order(18)
    shop.work("charge")
    run_cli("redrive", "--topic", "tests.jobs.charge")
    monkeypatch.setattr(flows, "time", SimpleNamespace(sleep=lambda _seconds: shop.work("charge")))

    result = run_cli("redrive", "--reason", "group", "--per-second", "1", *options)

    assert "they wait for an earlier step" in result.stderr
    assert shop.work() == []
    assert get_queue().dead_letters().total == 6


def test_job_to_the_tail_leaves_the_followers_of_a_new_failure(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")
    queue = get_queue()
    job_id = queue.submit(
        BulkJob(kind="redrive", filter=DeadLetterFilter(), to_tail=True, per_second=1)
    )

    execute_job(
        shop.helper, job_id, pause=lambda _seconds: shop.work("charge"), perform=queue.perform
    )

    assert queue.dead_letters().total == 3


def test_followers_of_an_unscanned_failure_get_no_row(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")
    monkeypatch.setattr(recent_dead_letters, "MAX_SCANNED", 2)
    monkeypatch.setattr(recent_dead_letters, "MIN_SCANNED_PER_SHARD", 2)

    [form] = shop.forms("redrive", "errors")  # The scan continues until it reaches a failure.
    assert "charge(17), pack(17) and ship(17)" in form.text

    monkeypatch.setattr(recent_dead_letters, "MAX_CALLS", 1)
    assert shop.forms("redrive", "errors") == []
    assert "not listed: 2 later steps" in run_cli("errors").stdout
    form = shop.form("redrive", "dead", start="0")
    assert "without" not in form.text
    shop.submit(form)
    assert shop.work() == ["charge", "pack", "ship"]


def test_redrive_of_a_repeated_failure_leaves_no_gap_in_its_followers(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(effects, "MAX_PER_GROUP", 2)
    shop = open_shop("dead_letter_group")
    charge, _pack, _ship = shop.order()
    shop.jobs.ship.enqueue(17)
    shop.work("charge")
    wait_for_next_ms(shop.helper.client)
    run_cli("redrive", "--topic", "tests.jobs.charge")
    shop.work("charge")

    shop.submit(shop.form("redrive", "message", id=charge.id))

    assert shop.work() == ["charge"]


def test_group_page_names_the_cause_of_many_followers(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    for _ in range(25):
        shop.jobs.ship.enqueue(17)
    shop.work("charge")

    html = get_page(shop.client, admin_url("group"), group="order-17").html
    assert "charge(17) failed and stays undone" in html
    assert "Review and redrive" in html
    shop.jobs.pack.enqueue(17)
    get_queue().pause("order-17")
    assert "charge(17) and other steps" in shop.form("resume").text


def test_followers_are_not_earlier_steps_than_their_cause(open_shop: Any) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")
    run_cli("redrive", "--topic", "tests.jobs.charge")
    get_queue().pause("order-17")

    assert "undone" not in shop.form("resume").text + shop.form("skip").text
    shop.jobs.ship.enqueue(17)
    assert "pack(17) and other steps" in shop.form("resume").text


@pytest.mark.parametrize("source", ["admin", "command"])
def test_only_a_selected_entry_passes_its_failure(open_shop: Any, source: str) -> None:
    shop = open_shop("dead_letter_group")
    shop.order()
    shop.work("charge")
    entry = get_queue().dead_letters(DeadLetterFilter(topic="tests.jobs.ship")).letters[0].entry
    for page in ("errors", "dead"):
        shop.submit(shop.form("redrive", page, topic="tests.jobs.ship"))
    assert shop.work() == []

    if source == "admin":
        forms = get_page(shop.client, admin_url("dead"), action="redrive", selected=entry).forms
        [form] = (form for form in forms if form.name() == "redrive")
        assert "ship(17) will run without" in form.text
        shop.submit(form)
    else:
        run_cli("redrive", entry)

    assert shop.work() == ["ship"]


@pytest.mark.parametrize("has_expired", [False, True])
def test_dead_letter_runs_in_one_way_and_only_once(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, *, has_expired: bool
) -> None:
    shop = open_shop()
    charge = shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.work("charge")
    shop.submit(shop.form("skip"))
    if has_expired:
        pass_two_hours(monkeypatch)

    offered = [
        name for name in ("redrive", "run-again") if shop.forms(name, "message", id=charge.id)
    ]
    assert offered == ["run-again" if has_expired else "redrive"]
    shop.submit(shop.form(offered[0], "message", id=charge.id))

    assert shop.work() == ["charge"]
    assert "undone" not in get_page(shop.client, admin_url("group"), group="order-17").html


def test_run_again_keeps_a_dead_letter_only_for_scripts(open_shop: Any) -> None:
    shop = open_shop("dead_letter")
    pack = shop.jobs.pack.enqueue(18)
    charge = shop.jobs.charge.enqueue(17)
    shop.work("charge")

    assert "dead letter remains" in run_cli("run-again", charge.id, "--yes").stderr
    assert (shop.work(), get_queue().dead_letters().total) == (["charge"], 1)

    form = shop.form("run-again", "message", id=pack.id)
    form.fields.update(id=charge.id, back_group="order-17")  # As if its page had missed the letter.
    shop.submit(form)
    assert (shop.work(), get_queue().dead_letters().total) == (["charge"], 0)


def test_redrive_leaves_an_expired_failure_with_its_followers(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop("dead_letter_group")
    shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.jobs.ship.enqueue(17)
    shop.work("charge")
    pass_two_hours(monkeypatch)

    for options in (["--all"], ["--topic", "tests.jobs.charge"]):
        assert "expired" in run_cli("redrive", *options).stderr
    assert get_queue().dead_letters().total == 2


@pytest.mark.parametrize("fails_again", [False, True])
@pytest.mark.parametrize("is_atomic", [False, True])
def test_followers_wait_for_the_new_call_of_an_expired_failure(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, *, fails_again: bool, is_atomic: bool
) -> None:
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", is_atomic)
    shop = open_shop("dead_letter_group")
    charge = shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.jobs.ship.enqueue(17)
    shop.work("charge")
    pass_two_hours(monkeypatch)

    output = shop.submit(shop.form("run-again", "message", id=charge.id))
    if fails_again:
        assert shop.work("charge") == []
    run_cli("redrive", "--all")

    assert ("dead letter remains" in output) == is_atomic
    assert shop.work() == (["charge"] if is_atomic else ["charge", "ship"])


@pytest.mark.parametrize("is_paused", [False, True])
def test_run_again_keeps_the_order_of_followers_and_any_pause(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, *, is_paused: bool
) -> None:
    shop = open_shop("dead_letter_group")
    charge = shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.jobs.pack.enqueue(17)
    shop.jobs.ship.enqueue(17)
    shop.work("charge")
    for step in ("charge", "pack"):
        run_cli("redrive", "--topic", f"tests.jobs.{step}")
    shop.work("charge")  # The oldest dead letter is now the last step.
    pass_two_hours(monkeypatch)
    if is_paused:
        get_queue().pause("order-17")

    shop.submit(shop.form("run-again", "message", id=charge.id))

    assert get_queue().resume("order-17") == is_paused
    assert shop.work() == ["charge", "pack", "ship"]


@pytest.mark.parametrize("method", ["redrive", "drop"])
def test_run_again_reports_its_new_call_despite_a_later_error(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    shop = open_shop("dead_letter_group")
    charge = shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.jobs.ship.enqueue(17)
    shop.work("charge")
    pass_two_hours(monkeypatch)

    with mock.patch(f"groupqueue.queues.Queue.{method}", side_effect=ServerUnavailable("locked")):
        output = shop.submit(shop.form("run-again", "message", id=charge.id))

    assert "dead letter remains" in output
    assert get_queue().audit_log(limit=1)[0].action == "run-again"
    assert shop.work() == (["charge"] if method == "redrive" else ["charge", "ship"])


def test_redrive_keeps_a_halted_group_listed(open_shop: Any) -> None:
    shop = open_shop()
    charge, _pack, _ship = shop.order()
    shop.work("charge")
    skip = shop.form("skip")
    assert "charge(17) will be moved to the dead letters" in skip.text
    shop.submit(skip)
    shop.work("pack")

    shop.submit(shop.form("redrive", "message", id=charge.id))

    [row] = get_page(shop.client, admin_url("errors")).tables["errors"]
    assert (row["Halted"].text, row["Task or topic"].text) == ("1", "tests.jobs.pack")
    assert "order-17" in run_cli("errors").stdout
    for page, params in (("message", {"id": charge.id}), ("group", {"group": "order-17"})):
        html = get_page(shop.client, admin_url(page), **params).html
        assert "redriven" in html
        assert "failed and is halted" not in html
        assert "charge(17) failed" not in html
    shop.submit(shop.form("resume-many", "errors", start="0"))
    assert shop.work() == ["charge", "pack", "ship"]


# Deleting --------------------------------------------------------------------------------


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("source", ["admin", "command"])
def test_purge_leaves_a_running_task_its_group_and_result(
    open_shop: Any, source: str, *, has_failed: bool
) -> None:
    shop = open_shop()
    charge, _pack, _ship = shop.order()
    seen = []

    def purge() -> None:
        if source == "admin":
            form = shop.form("purge")
            seen.extend([form.text, shop.submit(form)])
        else:
            result = run_cli("purge", "order-17", "--yes")
            seen.extend(["charge(17) is running", result.stdout + result.stderr])
        shop.jobs.ship.enqueue(17)
        seen.append(shop.helper.transport.claim("another worker", 60))
        seen.append(get_queue().explain("order-17").state)

    shop.jobs.hooks.append(purge)
    steps = shop.work(*["charge"] * has_failed)

    dialog, output, lease, state = seen
    assert "charge(17) is running" in dialog
    assert "Deleted 2 messages" in output
    assert "asked to stop: 1" in output
    assert (lease, state) == (None, "leased")
    assert steps == ["charge", "ship"][has_failed:]
    charge.refresh()
    assert charge.status == ("FAILED" if has_failed else "SUCCESSFUL")
    shop.lose_data()
    assert shop.work() == []


@pytest.mark.parametrize("width", [None, 2])
def test_purge_leaves_running_messages(open_shop: Any, width: int | None) -> None:
    shop = open_shop()
    ids = [publish("note", number, group="order-17", width=width) for number in range(4)]
    queue = get_queue()
    prefix = queue.shards.prefix(queue.shards.layout.shard_of("order-17"))

    leases = queue.perform(calls.worker.fetch(prefix, "worker", [], 2, visibility_ms=60_000)).leases

    assert f"a worker is handling them: {len(leases)}" in shop.submit(shop.form("purge"))
    assert run_cli("purge", "order-17", "--yes").code == 0

    assert [message.id for message in queue.peek("order-17").messages] == ids[: len(leases)]
    assert run_cli("doctor", "--json").document["queues"][0]["faults"] == []


@pytest.mark.parametrize("source", ["admin", "command"])
def test_purged_steps_are_shown_as_cancelled(open_shop: Any, source: str) -> None:
    shop = open_shop()
    _charge, _pack, ship = shop.order()
    shop.work("pack")

    if source == "admin":
        shop.submit(shop.form("purge"))
    else:
        run_cli("purge", "order-17", "--yes")

    assert "was cancelled" in get_page(shop.client, admin_url("message"), id=ship.id).html
    html = get_page(shop.client, admin_url("group"), group="order-17").html
    assert ("The last step" in html, "ship(17)" in html) == (False, True)


def test_purge_works_while_redis_is_full(open_shop: Any, default_client: redis.Redis) -> None:
    shop = open_shop()
    shop.order()
    shop.work("charge")

    default_client.config_set("maxmemory", 1)
    try:
        result = run_cli("purge", "order-17", "--yes")
    finally:
        default_client.config_set("maxmemory", 0)

    assert "Deleted 3 messages" in result.stdout
    shop.lose_data()
    assert shop.work() == []


def test_task_that_was_purged_without_a_record_is_shown_as_removed(open_shop: Any) -> None:
    shop = open_shop()
    _charge, _pack, ship = shop.order()

    get_queue().purge("order-17")

    assert "was removed" in get_page(shop.client, admin_url("message"), id=ship.id).html


def test_purge_dialog_names_a_delayed_step(open_shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = open_shop()
    shop.order()
    publish("remind", 17, group="order-17", delay="1h")

    assert "delayed ones, such as remind 17" in shop.form("purge").text
    assert "delayed ones, such as remind (" in answer(monkeypatch, "n\n", "purge", "order-17")


def test_cancelling_a_task_spares_calls_that_are_newer_than_the_page(open_shop: Any) -> None:
    shop = open_shop()
    shop.jobs.charge.enqueue(17)
    form = shop.form("cancel-topic", "topic", topic="tests.jobs.charge")
    wait_for_next_ms(shop.helper.client)
    shop.jobs.charge.enqueue(18)

    shop.submit(form)
    shop.work()

    assert shop.jobs.calls == [("charge", 18)]


# Outdated pages and earlier steps --------------------------------------------------------


@pytest.mark.parametrize("page", ["group", "message", "errors", "groups"])
def test_outdated_retry_is_refused(open_shop: Any, page: str) -> None:
    shop = open_shop()
    charge, _pack, _ship = shop.order()
    shop.work("charge")
    action = "resume" if page == "groups" else "retry"
    form = shop.form(action, page, group="order-17", id=charge.id, order="held")
    get_queue().retry("order-17")
    shop.work("pack")

    assert "Nothing was changed" in shop.submit(form)
    del form.fields["shown"]
    form.fields["request"] = "another"
    if action == "retry":  # The script checks too, in case the group changes at the last moment.
        assert "has changed" in shop.submit(form)

    assert shop.work() == []


def test_outdated_cancellation_is_refused_if_it_would_now_start_a_task(open_shop: Any) -> None:
    shop = open_shop()
    _charge, pack, _ship = shop.order()
    shop.work("charge")
    form = shop.form("cancel", "message", id=pack.id)
    get_queue().retry("order-17")
    shop.work("pack")

    assert "Nothing was changed" in shop.submit(form)

    assert shop.work() == []


def test_outdated_release_is_refused_if_it_would_now_start_another_task(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop()
    charge, _pack, _ship = shop.order()
    seen = []

    def release() -> None:
        form = shop.form("release")

        def cancel_and_confirm() -> str:
            run_cli("cancel", charge.id, "--yes")
            return "y\n"

        stdin = SimpleNamespace(isatty=lambda: True, readline=cancel_and_confirm)
        monkeypatch.setattr(sys, "stdin", stdin)
        with suppress(CommandError):
            call_command("group_queues", "release", "order-17", stderr=Terminal())
        seen.extend([form.text, shop.submit(form), get_queue().explain("order-17").state])

    shop.jobs.hooks.append(release)
    shop.work()

    dialog, output, state = seen
    assert "charge(17) will run" in dialog
    assert ("Nothing was changed" in output, state) == (True, "leased")


@pytest.mark.parametrize("step", ["charge", "notify"], ids=["halted", "retrying"])
@pytest.mark.parametrize("waiting", [0, 1])
def test_outdated_purge_does_not_release_a_new_step(
    open_shop: Any, step: str, waiting: int
) -> None:
    shop = open_shop()
    getattr(shop.jobs, step).enqueue(17)
    for _ in range(waiting):
        shop.jobs.pack.enqueue(17)
    shop.work(step)
    form = shop.form("purge")
    ship = shop.jobs.ship.enqueue(17)

    assert "The group is paused" in shop.submit(form)

    assert shop.work() == []
    assert run_cli("doctor", "--json").document["queues"][0]["faults"] == []
    shop.lose_data()
    assert shop.work() == []
    assert [message.id for message in get_queue().peek("order-17").messages] == [ship.id]
    shop.submit(shop.form("resume"))
    assert shop.work() == ["ship"]


def test_outdated_purge_does_not_pause_independent_calls(open_shop: Any) -> None:
    shop = open_shop()
    shop.jobs.reindex.enqueue(17)
    shop.work("reindex")
    [kind] = run_cli("errors", "--json").document["kinds"]
    form = shop.form("purge", group=kind["group"])
    shop.jobs.reindex.enqueue(17)

    assert "Messages kept: 1" in shop.submit(form)
    assert shop.work() == ["reindex"]


def test_outdated_purge_during_a_retry_does_not_release_a_new_step(open_shop: Any) -> None:
    shop = open_shop()
    shop.jobs.notify.enqueue(17)
    shop.work("notify")
    form = shop.form("purge")
    shop.jobs.ship.enqueue(17)
    get_queue().retry("order-17")
    output = []
    shop.jobs.hooks.append(lambda: output.append(run_cli("doctor", "--json").document))
    shop.jobs.hooks.append(lambda: output.append(shop.submit(form)))  # The last hook runs first.

    assert shop.work("notify") == []
    text, diagnosis = output
    assert "The group is paused" in text
    assert diagnosis["queues"][0]["faults"] == []


@pytest.mark.parametrize("has_failed", [False, True])
def test_new_step_only_prevents_cancelling_a_failed_one(
    open_shop: Any, *, has_failed: bool
) -> None:
    shop = open_shop()
    charge = shop.jobs.charge.enqueue(17)
    form = shop.form("cancel", "message", id=charge.id)
    shop.jobs.ship.enqueue(17)
    if has_failed:
        shop.work("charge")

    assert ("Nothing was changed" if has_failed else "Cancelled") in shop.submit(form)


def test_cancelled_step_keeps_its_place(open_shop: Any) -> None:
    shop = open_shop()
    _charge, pack, _ship = results = shop.order()
    shop.work("charge")
    assert "<h3>Cancel pack(17)" in get_page(shop.client, admin_url("message"), id=pack.id).html
    run_cli("cancel", pack.id, "--yes")

    for _state in ("halted", "finished"):
        html = get_page(shop.client, admin_url("group"), group="order-17").html
        steps = html.partition('id="steps"')[2]
        positions = [steps.index(f";id={result.id}") for result in results]
        assert positions == sorted(positions)
        get_queue().retry("order-17")
        shop.work()


def test_retry_stays_on_the_page_of_the_group(open_shop: Any) -> None:
    shop = open_shop()
    shop.order()
    shop.work("charge")
    form = shop.form("retry")

    url = shop.client.post(form.action, form.fields)["Location"]
    shop.work("pack")

    assert "pack(17) failed, so this group is halted" in shop.client.get(url).content.decode()


@pytest.mark.parametrize("max_held", [3, 4])
def test_stats_counts_all_messages_of_halted_groups_as_blocked(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, max_held: int
) -> None:
    for module in (message_counts, stats):
        monkeypatch.setattr(module, "GROUPS_PER_LIST", 2)
    monkeypatch.setattr(message_counts, "MAX_HELD", max_held)
    shop = open_shop()
    for number in range(4):
        shop.order(number)
    shop.work("charge")
    shop.order(17)

    output = run_cli("stats").stdout

    assert "3 waiting, 0 retrying, 12 blocked" in output
    assert ("(estimated)" in output) == (max_held == 3)


def test_list_sends_the_operator_to_a_group_whose_earlier_step_is_undone(open_shop: Any) -> None:
    shop = open_shop()
    shop.order()
    shop.work("charge")
    skip = shop.form("skip", "groups", order="held")
    assert "starting with pack(17)" in skip.text
    shop.submit(skip)
    shop.work("pack")

    for action, page in (("retry", "errors"), ("resume", "groups"), ("skip", "groups")):
        form = shop.form(action, page, order="held")
        response = shop.client.post(form.action, form.fields, follow=True)
        assert "an earlier step of the group is a dead letter" in response.content.decode()
        assert "/group/" in response.redirect_chain[-1][0]
    assert shop.work() == []

    form = shop.form("retry")
    assert "pack(17) will run" in form.text
    assert "charge(17) is a dead letter" in form.text
    shop.submit(form)
    assert shop.work() == ["pack", "ship"]


def hide_dead_letters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Add more dead letters to the shard of order 17 than a page searches."""
    monkeypatch.setattr(calls.inspection, "MAX_LOOKUP_BYTES", 1)
    monkeypatch.setattr(effects, "MAX_GROUP_CALLS", 1)
    monkeypatch.setattr("groupqueue.reports.group_story.MAX_LOOKUP_CALLS", 1)
    queue = get_queue()
    layout = queue.shards.layout
    group = group_in_shard(layout.shard_of("order-17"), layout.in_use, "flood")
    for _ in range(16):
        queue.skip(group, publish("note", None, group=group))


@pytest.mark.parametrize(("action", "page"), [("retry", "group"), ("cancel", "message")])
def test_action_finds_a_dead_letter_that_is_too_old_for_its_page(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch, action: str, page: str
) -> None:
    shop = open_shop()
    charge, pack, _ship = shop.order()
    get_queue().skip("order-17", charge.id)
    shop.work("pack")
    hide_dead_letters(monkeypatch)
    form = shop.form(action, page, group="order-17", id=pack.id)
    assert "undone" not in form.text

    url = shop.client.post(form.action, form.fields)["Location"]

    assert shop.work() == []
    assert 'data-seconds="0"' in shop.client.get(url).content.decode()
    form = shop.form(action, page, **dict(parse_qsl(urlsplit(url).query)))
    assert "charge(17) is a dead letter" in form.text
    shop.submit(form)
    assert "ship" in shop.work()


def test_commands_warn_of_an_old_dead_letter_unless_they_run_it(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop()
    charge, pack, _ship = shop.order()
    get_queue().skip("order-17", charge.id)
    hide_dead_letters(monkeypatch)

    for command in (
        ["retry", "order-17"],
        ["edit", "order-17", '{"args": [18], "kwargs": {}}', "--yes"],
        ["skip", "order-17", pack.id, "--yes"],
    ):
        shop.work("pack")
        result = run_cli(*command)
        assert (result.code, f"({charge.id}) is a dead letter" in result.stderr) == (0, True)
    without_letter = MessageDetails(id=charge.id, group="order-17")
    assert effects.read_arrival(get_queue(), without_letter).undone == ()


def test_followers_do_not_hide_an_earlier_dead_letter(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(effects, "MAX_PER_GROUP", 1)
    shop = open_shop("dead_letter_group")
    charge, _pack, _ship = shop.order()
    for _ in range(12):
        shop.jobs.ship.enqueue(17)
    get_queue().skip("order-17", charge.id)
    shop.work("pack")
    run_cli("redrive", "--topic", "tests.jobs.pack")
    get_queue().pause("order-17")

    assert f"({charge.id}) is a dead letter" in run_cli("resume", "order-17").stderr


def test_failed_step_that_has_expired_comes_with_a_warning(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop()
    shop.jobs.charge.using(expires_in=3600).enqueue(17)
    shop.jobs.ship.enqueue(17)
    shop.work("charge")
    outdated = shop.form("retry")
    assert "dropped" not in outdated.text

    pass_two_hours(monkeypatch)

    assert "charge(17) has expired" in shop.form("retry").text
    assert "Nothing was changed" in shop.submit(outdated)
    assert "be dropped" in run_cli("retry", "order-17").stderr


def test_resuming_all_groups_warns_about_a_failed_step_that_has_expired(
    open_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop()
    monkeypatch.setattr(effects, "MAX_HEADS", 1)
    shop.jobs.charge.using(expires_in=86400).enqueue(17)
    shop.jobs.charge.using(expires_in=3600).enqueue(18)
    shop.jobs.pack.enqueue(16)  # Another task, without an expiry, mustn't end the search.
    shop.work("charge", "pack")

    def read_dialogs() -> list[str]:
        return [
            shop.form("resume-many", "errors", start="0").text,
            shop.form("resume-many", "topic", topic="tests.jobs.charge").text,
            answer(monkeypatch, "n\n", "resume", "--all"),
        ]

    assert ["expired" in text for text in read_dialogs()] == [False] * 3
    pass_two_hours(monkeypatch)
    assert ["group order-18, will be dropped" in text for text in read_dialogs()] == [True] * 3


def test_run_again_is_logged_once(open_shop: Any) -> None:
    shop = open_shop()
    charge = shop.jobs.charge.enqueue(17)
    shop.work()
    form = shop.form("run-again", "message", id=charge.id)

    shop.submit(form)
    shop.submit(form)

    assert shop.work() == ["charge"]
    assert [entry.action for entry in get_queue().audit_log()] == ["run-again"]
