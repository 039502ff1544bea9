"""Following the advice about dead letters runs each step once, and never passes one in silence."""

from __future__ import annotations

import html
import re
import shlex
from collections import defaultdict
from contextlib import suppress
from typing import Any

import pytest
import redis
from django.db import transaction
from django.test import Client

from groupqueue import DeadLetterFilter, get_queue
from groupqueue.core import calls
from groupqueue.core.inspection import recent_dead_letters
from groupqueue.management.subcommands import dead_letters
from groupqueue.reports import later_steps, outbox_rows
from groupqueue.reports.glossary import REASONS
from groupqueue.transport.redis import RedisTransport
from support.servers import wait_for_next_ms
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form, Page
from tests.durable.conftest import relay
from tests.management.conftest import Terminal, run_cli
from tests.markdown import DOCS, blocks, section
from tests.tasks.conftest import Define
from tests.tasks.operated_shop import SOURCE, Shop, answer, pass_two_hours

pytestmark = pytest.mark.django_db(transaction=True)

STEPS = ["charge", "pack", "ship"]
CHARGE = "tests.jobs.charge"
DELETED = "failed step may not have run"
one_and_three_shards = pytest.mark.parametrize("shop", [1, 3], indirect=True)


@pytest.fixture
def shop(
    request: Any, settings: Any, define: Define, admin_client: Client, default_client: redis.Redis
) -> Shop:
    shards = getattr(request, "param", 1)
    options = {"PRESET": "production", "BACKGROUND_SEND": True, "SHARDS": shards}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    return Shop(define(SOURCE, policy="dead_letter_group"), admin_client, default_client)


def fail_orders(shop: Shop, *numbers: int) -> list[Any]:
    """Dead-letter all steps of some orders, and return their charges."""
    charges = [shop.order(number)[0] for number in numbers]
    shop.work("charge")
    return charges


def work(shop: Shop, *broken: str) -> dict[int, list[str]]:
    """Run all that is due, and return each order's effects."""
    shop.work(*broken)
    effects = defaultdict(list)
    for step, number in shop.jobs.calls:
        effects[number].append(step)
    return dict(effects)


def get_entries(**criteria: Any) -> list[str]:
    letters = get_queue().dead_letters(DeadLetterFilter(**criteria)).letters
    return [letter.entry for letter in letters]


def read_recipe(option: str, step: str = "charge") -> list[list[str]]:
    """Return the arguments of the manual's commands that start with this option."""
    examples = blocks((DOCS / "operations/dead-letters.md").read_text(), "sh")
    [recipe] = [block.text for block in examples if f"redrive {option}" in block.text]
    lines = recipe.replace("shop.tasks.charge", f"tests.jobs.{step}").strip().splitlines()
    return [shlex.split(line.partition("group_queues")[2]) for line in lines]


def follow_recipe(option: str, step: str = "charge") -> str:
    """Run the manual's commands, and return their warnings."""
    return "".join(run_cli(*command).stderr for command in read_recipe(option, step))


def follow_deletion(output: str) -> None:
    commands = re.findall(r"group_queues (drop [^`]*)`", output)
    assert commands
    for command in commands:
        result = run_cli(*shlex.split(command), "--yes")
        assert (result.code, result.stderr) == (0, "")


def limit_checks(monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    """Make the checks before an action read two dead letters per call, until they pass `limit`."""
    monkeypatch.setattr(calls.dead_letters, "MAX_SEARCHED_PER_CALL", 2)
    monkeypatch.setattr("groupqueue.core.inspection.dead_letter_reader.DEAD_LETTERS_PER_CALL", 2)
    for module in ("admin.action_forms", "admin.pages.dead_letters"):
        monkeypatch.setattr(f"groupqueue.{module}.MAX_CHECKED", limit)
    monkeypatch.setattr(dead_letters, "MAX_CHECKED", limit)


def record_calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the name of each script that is called from now on."""
    scripts: list[str] = []
    evaluate = RedisTransport._evaluate

    def record(transport: RedisTransport, call: calls.ScriptCall[object]) -> object:
        scripts.append(call.script)
        return evaluate(transport, call)

    monkeypatch.setattr(RedisTransport, "_evaluate", record)
    return scripts


def fail_single_steps(shop: Shop, count: int) -> None:
    """Dead-letter tasks that are each alone in a named group."""
    for number in range(100, 100 + count):
        shop.jobs.ship.enqueue(number)
    shop.work("ship")


def limit_scans(monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    monkeypatch.setattr(recent_dead_letters, "MAX_SCANNED", limit)
    monkeypatch.setattr(recent_dead_letters, "MIN_SCANNED_PER_SHARD", limit)


def get_selection_form(shop: Shop, action: str, entries: list[str]) -> Form:
    page = get_page(shop.client, admin_url("dead"), action=action, selected=",".join(entries))
    [form] = (form for form in page.forms if form.name() == action)
    return form


# The manual's remedies -------------------------------------------------------------------


@one_and_three_shards
@pytest.mark.parametrize("option", ["--topic", "--all"])
def test_recipe_runs_each_step_once_as_each_fails_in_turn(shop: Shop, option: str) -> None:
    with suppress(ZeroDivisionError), transaction.atomic():
        shop.order(3)
        raise ZeroDivisionError
    fail_orders(shop, 1, 2)

    assert follow_recipe(option) == ""
    assert work(shop, "charge") == {}
    assert follow_recipe(option) == ""
    assert work(shop, "pack") == {1: ["charge"], 2: ["charge"]}
    assert follow_recipe(option, "pack") == ""
    assert work(shop) == {1: ["pack", "ship"], 2: ["pack", "ship"]}
    assert follow_recipe(option) == ""
    assert (work(shop), get_entries()) == ({}, [])


@pytest.mark.parametrize("options", [(), ("--background",)])
def test_recipe_has_no_warning_if_workers_run_between_its_commands(
    shop: Shop, options: tuple[str, ...]
) -> None:
    fail_orders(shop, 1)
    charges, followers = read_recipe("--topic")
    run_cli(*charges)
    work(shop, "charge")
    assert DELETED not in run_cli(*followers, *options).stderr
    shop.run_jobs()
    assert work(shop) == {}

    assert DELETED not in run_cli(*charges).stdout
    assert work(shop) == {1: ["charge"]}
    assert [DELETED in form.text for form in shop.forms("redrive", "errors")] == [False, False]
    assert run_cli(*followers, *options).stderr == ""
    shop.run_jobs()
    assert work(shop) == {1: ["pack", "ship"]}
    assert not any(DELETED in job.error for job in get_queue().jobs())


def test_failure_during_the_check_does_not_count_as_deleted(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_orders(shop, 1)
    charges, followers = read_recipe("--topic")
    run_cli(*charges)
    build_call = calls.dead_letters.were_redriven

    def fail_first(*args: Any) -> Any:
        shop.work("charge")
        return build_call(*args)

    monkeypatch.setattr(calls.dead_letters, "were_redriven", fail_first)

    assert DELETED not in run_cli(*followers).stderr
    assert len(get_entries()) == 3


def test_only_the_unfiltered_recipe_runs_a_skipped_charge(shop: Shop) -> None:
    fail_orders(shop, 1)
    get_queue().skip("order-2", shop.jobs.charge.enqueue(2).id)

    follow_recipe("--topic")
    assert work(shop) == {1: STEPS}
    follow_recipe("--all")
    assert work(shop) == {2: ["charge"]}


def test_row_on_errors_runs_each_step_once_as_each_fails_in_turn(shop: Shop) -> None:
    with suppress(ZeroDivisionError), transaction.atomic():
        shop.order(2)
        raise ZeroDivisionError
    fail_orders(shop, 1)

    for broken, effects in (("charge", []), ("pack", ["charge"]), ("", ["pack", "ship"])):
        [form] = shop.forms("redrive", "errors")
        assert not re.search("without|omits|Left out", form.text + shop.submit(form))
        assert shop.work(broken) == effects


def test_cutoff_deletes_the_rest_but_not_a_new_failure(shop: Shop) -> None:
    get_queue().skip("order-2", shop.jobs.charge.enqueue(2).id)
    fail_orders(shop, 1)
    output = "".join(run_cli(*command).stdout for command in read_recipe("--topic"))
    wait_for_next_ms(shop.helper.client)
    assert work(shop, "pack") == {1: ["charge"]}

    follow_deletion(output)

    assert follow_recipe("--all") == ""
    assert work(shop) == {1: ["pack", "ship"]}


def test_picked_step_runs_with_a_warning(shop: Shop) -> None:
    fail_orders(shop, 1)

    result = run_cli("redrive", *get_entries(topic="tests.jobs.ship"))

    assert "without an earlier step, which stays a dead letter: 1" in result.stderr
    assert DELETED not in result.stderr
    assert work(shop) == {1: ["ship"]}


# Deleting a failure ----------------------------------------------------------------------


@one_and_three_shards
@pytest.mark.parametrize("options", [(), ("--json",), ("--background",)])
@pytest.mark.parametrize("kept", [(), (4,)], ids=["all charges", "some charges"])
def test_drop_says_how_to_delete_the_steps_that_it_frees(
    shop: Shop, options: tuple[str, ...], kept: tuple[int, ...]
) -> None:
    fail_orders(shop, 1, 2, 3)
    charges = get_entries(topic=CHARGE)
    fail_orders(shop, *kept)

    result = run_cli("drop", *charges, "--yes", *options)
    shop.run_jobs()
    fail_orders(shop, 5)

    assert (result.code, "frees 6 later steps" in result.stderr) == (0, True)
    follow_deletion(result.stderr)
    assert follow_recipe("--all") == ""
    assert work(shop) == dict.fromkeys((*kept, 5), STEPS)


def test_drop_advises_several_commands_if_there_are_too_many_entries(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "MAX_LISTED_ENTRIES", 3)
    fail_orders(shop, 1, 2)
    charges = get_entries(topic=CHARGE)
    fail_orders(shop, 3)

    result = run_cli("drop", *charges, "--yes")

    assert result.stderr.count("group_queues drop") == 2
    follow_deletion(result.stderr)
    assert (follow_recipe("--all"), work(shop)) == ("", {3: STEPS})


@one_and_three_shards
@pytest.mark.parametrize("action", ["drop", "redrive"])
def test_advised_commands_fit_a_command_line(shop: Shop, action: str) -> None:
    with transaction.atomic():
        shop.jobs.charge.enqueue(1)
        for _ in range(500):
            shop.jobs.pack.enqueue(1)
        shop.jobs.ship.enqueue(1)
    fail_orders(shop, 2)

    advice = run_cli("drop", *get_entries(topic=CHARGE, group="order-1"), "--yes").stderr

    assert max(map(len, advice.splitlines())) < 8191
    assert re.findall(r"group_queues (\w+)", advice) == ["drop", "drop", "redrive", "redrive"]
    if action == "drop":
        follow_deletion(advice)
    else:
        for command in re.findall(r"group_queues (redrive [^`]*)`", advice):
            assert run_cli(*shlex.split(command)).code == 0
        assert work(shop) == {1: ["pack"] * 500 + ["ship"]}
    assert (follow_recipe("--all"), work(shop)) == ("", {2: STEPS})


def test_redrive_advises_deleting_freed_steps_before_redriving_the_rest(shop: Shop) -> None:
    fail_orders(shop, 1, 2)
    get_queue().drop(DeadLetterFilter(topic=CHARGE, group="order-1"))

    advice = run_cli("redrive", "--topic", CHARGE).stdout
    for command in re.findall(r"group_queues ([^`]*)`", advice):
        run_cli(*shlex.split(command.replace("drop", "drop --yes")))

    assert work(shop) == {2: STEPS}


@one_and_three_shards
def test_background_redrive_says_that_a_failure_was_deleted(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_orders(shop, 1, 2)
    get_queue().drop(DeadLetterFilter(topic=CHARGE, group="order-1"))

    assert f"{DELETED}: 2" in run_cli("redrive", "--all", "--background").stderr
    limit_checks(monkeypatch, 2)
    assert "group_queues jobs" in run_cli("redrive", "--all", "--background").stdout


def test_delete_names_the_groups_whose_steps_it_frees(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_orders(shop, 1, 2, 3)
    charges = get_entries(topic=CHARGE)
    fail_orders(shop, 4)

    assert "groups: order-1, order-2, order-3." in get_selection_form(shop, "drop", charges).text
    monkeypatch.setattr(later_steps, "MAX_NAMED_GROUPS", 2)
    form = get_selection_form(shop, "drop", charges)
    assert "groups: order-1, order-2." in form.text
    assert "group_queues drop" in form.text
    result = shop.submit(form)
    assert "groups: order-1, order-2." in result
    assert "group_queues drop" not in result  # By now, it would list nothing.


def test_advice_after_running_an_expired_charge_again_ships_the_order(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    charge = shop.jobs.charge.using(expires_in=3600).enqueue(1)
    shop.jobs.ship.enqueue(1)
    fail_orders(shop, 2)
    pass_two_hours(monkeypatch)

    advice = run_cli("run-again", charge.id, "--yes").stderr
    assert work(shop) == {1: ["charge"]}
    assert "If those were run again" in shop.form("drop", "message", id=charge.id).text
    [deletion] = re.findall(r"`group_queues (drop [^`]*)`", advice)
    assert "Then redrive" in advice
    warning = run_cli(*shlex.split(deletion), "--yes").stderr
    [redrive] = re.findall(r"group_queues (redrive [^`]*)`", warning)

    assert re.search(f"never done.* drop .*\n.*were run again.*{redrive}`", warning)
    assert run_cli(*shlex.split(redrive)).code == 0
    assert work(shop) == {1: ["ship"]}


def test_run_again_advises_no_redrive_without_later_steps(shop: Shop) -> None:
    charge = shop.jobs.charge.enqueue(1)
    fail_orders(shop, 2)

    assert "redrive" not in run_cli("run-again", charge.id, "--yes").stderr


def test_advice_is_conditional_if_the_record_of_a_redrive_is_lost(shop: Shop) -> None:
    [charge] = fail_orders(shop, 1)
    run_cli("redrive", "--topic", CHARGE)
    assert work(shop) == {1: ["charge"]}
    assert shop.helper.client.delete(f"{get_queue().prefix}:redriven:{charge.id}")
    fail_orders(shop, 2)

    advice = run_cli("redrive", "--topic", CHARGE).stdout

    assert "or there is no record that it ran. If it never ran, delete" in advice


def test_only_the_deletion_of_a_middle_step_warns(shop: Shop) -> None:
    fail_orders(shop, 1)

    assert "frees 1" in run_cli("drop", "--topic", "tests.jobs.pack", "--yes").stderr
    assert (follow_recipe("--all"), work(shop)) == ("", {1: ["charge", "ship"]})
    assert "Only a middle step was deleted" in (DOCS / "reference/admin.md").read_text()


def test_recipe_names_the_reasons_that_it_omits() -> None:
    recipe = section(DOCS / "operations/dead-letters.md", "Redriving")
    named = set(re.findall(r"`(?:--reason )?(\w+)`", recipe))

    # The recipe must not run a skipped charge, and only a halt has the reason "redriven".
    assert REASONS.keys() - named == {"skipped", "redriven"}


@pytest.mark.parametrize("options", [(), ("--to-tail",)])
def test_drop_finds_the_steps_behind_a_charge_that_failed_twice(
    shop: Shop, options: tuple[str, ...]
) -> None:
    fail_orders(shop, 1)
    wait_for_next_ms(shop.helper.client)
    run_cli("redrive", "--topic", CHARGE, *options)
    shop.work("charge")

    assert "frees 2" in run_cli("drop", *get_entries(topic=CHARGE), "--yes").stderr


def test_checks_are_bounded_and_leave_other_groups_to_redis(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_orders(shop, 1)
    fail_single_steps(shop, 20)
    [charge] = get_entries(topic=CHARGE)
    newest, *_ = get_entries()
    limit_checks(monkeypatch, 5)
    scripts = record_calls(monkeypatch)

    def count_reads(*arguments: str) -> tuple[int, int, str]:
        scripts.clear()
        result = run_cli(*arguments)
        return scripts.count("letters"), scripts.count("find_steps"), result.stderr

    letters, searches, warning = count_reads("drop", charge, "--yes")
    assert (letters <= 3, searches, "frees at least 2" in warning) == (True, 3, True)
    letters, searches, warning = count_reads("drop", newest, "--yes")
    assert (letters <= 3, searches <= 3, warning) == (True, True, "")
    letters, searches, warning = count_reads("redrive", "--topic", CHARGE, "--background")
    assert (letters <= 1, searches, warning) == (True, 0, "")
    letters, searches, warning = count_reads("drop", "--topic", CHARGE, "--background", "--yes")
    assert (letters <= 1, searches, warning) == (True, 3, "")
    entries = get_entries(group="order-100")
    scripts.clear()
    form = get_selection_form(shop, "drop", entries)
    shop.client.post(form.action, form.fields)
    assert (scripts.count("letters") <= 5, scripts.count("find_steps")) == (True, 6)


@pytest.mark.parametrize("has_new_failure", [False, True])
def test_drop_only_repeats_the_check_of_its_prompt_after_a_change(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, *, has_new_failure: bool
) -> None:
    fail_orders(shop, 1)
    read_line = Terminal.readline

    def reply(terminal: Terminal, *args: Any) -> str:
        if has_new_failure:
            fail_orders(shop, 2)
        return read_line(terminal, *args)

    monkeypatch.setattr(Terminal, "readline", reply)
    scripts = record_calls(monkeypatch)

    assert answer(monkeypatch, "y\n", "drop", "--topic", CHARGE).count("frees 2") == 2
    assert scripts.count("find_steps") == 1 + has_new_failure


def test_deletion_says_if_its_check_is_incomplete(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.jobs.reindex.enqueue(1)
    [view] = get_queue().groups().groups
    get_queue().skip(view.group, get_queue().peek(view.group).messages[0].id)
    fail_single_steps(shop, 8)

    def says_unchecked(**criteria: str) -> list[bool]:
        entries = get_entries(**criteria)
        texts = (
            shop.form("drop", "dead", **criteria).text,
            get_selection_form(shop, "drop", entries).text,
            answer(monkeypatch, "n\n", "drop", *entries),
        )
        return ["Not all dead letters were checked" in text for text in texts]

    limit_scans(monkeypatch, 2)
    assert says_unchecked(group="order-100") == [False] * 3
    limit_checks(monkeypatch, 2)
    assert says_unchecked(group="order-100") == [True] * 3
    assert says_unchecked(topic="tests.jobs.reindex") == [False] * 3
    assert "Not all" not in shop.form("drop", "dead", start="0").text


def test_prompt_and_dialogs_count_the_steps_that_a_deletion_frees(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    get_queue().skip("order-1", shop.jobs.notify.enqueue(1).id)
    wait_for_next_ms(shop.helper.client)
    wait_for_next_ms(shop.helper.client)
    charge, _other = fail_orders(shop, 1, 2)

    def count_freed(topic: str) -> list[list[str]]:
        texts = (
            answer(monkeypatch, "n\n", "drop", "--topic", topic),
            shop.form("drop", "dead", topic=topic).text,
            get_selection_form(shop, "drop", get_entries(topic=topic)).text,
        )
        return [re.findall(r"frees (\d+)", text) for text in texts]

    assert count_freed(CHARGE) == [["4"]] * 3
    assert count_freed("tests.jobs.pack") == [["2"]] * 3
    assert count_freed("tests.jobs.ship") == count_freed("tests.jobs.notify") == [[]] * 3
    assert "frees" not in shop.form("drop", "dead", group="order-1").text
    assert "frees" not in shop.form("drop", "dead", start="0").text
    form = shop.form("drop", "message", id=charge.id)
    assert "frees 2 later steps" in form.text
    shop.submit(form)
    shop.submit(shop.form("drop", "dead", group="order-1"))
    assert (follow_recipe("--all"), work(shop)) == ("", {2: STEPS})


@one_and_three_shards
@pytest.mark.parametrize("history", ["none", "failed again", "failed again and lost"])
def test_redrive_says_that_a_failure_was_deleted(shop: Shop, history: str) -> None:
    fail_orders(shop, 1, 2)
    if history != "none":
        run_cli("redrive", "--topic", CHARGE)
        shop.work("charge")
    if history.endswith("lost"):
        shop.lose_data()
    get_queue().drop(DeadLetterFilter(topic=CHARGE, group="order-1"))
    [pack] = get_queue().dead_letters(DeadLetterFilter(topic="tests.jobs.pack", group="order-1"))[1]

    assert f"{DELETED}: 2, such as in group order-1" in shop.form("redrive", "dead", start="0").text
    assert f"{DELETED}: 1" in shop.form("redrive", "message", id=pack.message.id).text
    assert f"{DELETED}: 1" in get_selection_form(shop, "redrive", [pack.entry]).text
    assert sum(DELETED in form.text for form in shop.forms("redrive", "errors")) == 1
    assert f"{DELETED}: 2" in run_cli("redrive", "--all", "--json").stderr
    assert work(shop) == {1: ["pack", "ship"], 2: STEPS}


@pytest.mark.parametrize("options", [None, (), ("--background",)])
def test_recipe_says_that_retention_has_deleted_a_failure(
    shop: Shop, options: tuple[str, ...] | None
) -> None:
    fail_orders(shop, 1)
    fail_orders(shop, 2)
    queue = get_queue()
    queue.perform(calls.dead_letters.trim(queue.prefix, max_age_ms=None, max_count=5))
    charges, followers = read_recipe("--topic")

    advice = run_cli(*charges).stdout
    assert f"{DELETED}: 2" in advice
    if options is None:
        follow_deletion(advice)
    warning = run_cli(*followers, *options or ()).stderr
    shop.run_jobs()

    if options is None:
        assert (warning, work(shop)) == ("", {2: STEPS})
    else:
        # A job's note is cut short in this list.
        output = run_cli("jobs").stdout if options else warning
        assert f"{DELETED}: 2, such as in group order-1" in output
        assert work(shop) == {1: ["pack", "ship"], 2: STEPS}


@pytest.mark.parametrize("page", ["dead", "selection"])
@pytest.mark.parametrize(("action", "warning"), [("drop", "frees 2"), ("redrive", DELETED)])
def test_action_refuses_if_its_page_lacked_the_warning(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, page: str, action: str, warning: str
) -> None:
    fail_orders(shop, 1)
    fail_orders(shop, 2, 3, 4)
    criteria = {"group": "order-1"} | ({"topic": CHARGE} if action == "drop" else {})
    if action == "redrive":
        get_queue().drop(DeadLetterFilter(topic=CHARGE, group="order-1"))
    limit_scans(monkeypatch, 2)
    monkeypatch.setattr("groupqueue.core.inspection.dead_letter_reader.DEAD_LETTERS_PER_CALL", 2)
    if page == "dead":
        form = shop.form(action, "dead", **criteria)
    else:
        with monkeypatch.context() as patch:
            patch.setattr("groupqueue.admin.pages.dead_letters.MAX_CHECKED", -1)
            form = get_selection_form(shop, action, get_entries(**criteria))
    assert warning not in form.text

    url = shop.client.post(form.action, form.fields)["Location"]

    assert get_queue().jobs() == ()
    [form] = (form for form in Page(shop.client.get(url)).forms if form.name() == action)
    assert warning in form.text
    assert "Submitted job" in shop.submit(form)
    assert get_entries(**criteria) == []


def test_job_says_that_a_failure_was_deleted_if_the_admin_could_not_check(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, settings: Any
) -> None:
    options = {"SHOW_ERRORS": False, "SHOW_PAYLOADS": False}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    fail_orders(shop, 1, 2, 3)
    get_queue().drop(DeadLetterFilter(topic=CHARGE, group="order-1"))
    limit_scans(monkeypatch, 1)
    limit_checks(monkeypatch, 2)
    form = shop.form("redrive", "dead", reason="group")

    assert "the next page says so" in form.text
    shop.submit(form)

    text = get_page(shop.client, admin_url("jobs")).html
    assert f"{DELETED}: 2, such as in group order-1" in text
    assert "wait for an earlier step: 4" in text
    assert work(shop) == {1: ["pack", "ship"]}


# Expired steps ---------------------------------------------------------------------------


def expire_pack(shop: Shop, monkeypatch: pytest.MonkeyPatch, *, has_failed: bool = False) -> Any:
    shop.jobs.charge.enqueue(1)
    pack = shop.jobs.pack.using(expires_in=3600).enqueue(1)
    shop.jobs.ship.enqueue(1)
    shop.work("charge")
    if has_failed:
        for topic in (CHARGE, "tests.jobs.pack"):
            run_cli("redrive", "--topic", topic)
        assert shop.work("pack") == ["charge"]
    pass_two_hours(monkeypatch)
    return pack


@pytest.mark.parametrize("source", ["--all", "--topic", "admin", "failed itself"])
def test_expired_step_holds_back_the_later_ones_until_it_is_run_again(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    has_failed = source == "failed itself"
    pack = expire_pack(shop, monkeypatch, has_failed=has_failed)

    if source == "admin":
        [form] = shop.forms("redrive", "errors")
        assert "have expired or wait for an earlier step: 2" in form.text
        shop.submit(form)
        output = get_queue().jobs()[0].error
    else:
        output = follow_recipe("--all" if has_failed else source)

    assert "Of those, 1 expired" in output
    assert shop.work() == ([] if has_failed else ["charge"])
    shop.submit(shop.form("run-again", "message", id=pack.id))
    assert shop.work("pack") == []
    assert follow_recipe("--all") == ""
    assert (shop.work(), get_entries()) == (["pack", "ship"], [])


def test_new_call_does_not_take_later_steps_past_another_failure(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    pack = expire_pack(shop, monkeypatch)
    form = shop.form("run-again", "message", id=pack.id)

    assert "charge(1) is a dead letter" in form.text
    assert "dead letter remains" in shop.submit(form)
    assert shop.work() == ["pack"]


def test_picking_an_expired_step_comes_with_a_warning(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    expire_pack(shop, monkeypatch)

    assert "pack(1) expired" in get_selection_form(shop, "redrive", get_entries()).text
    assert "will be dropped" in run_cli("redrive", *get_entries()).stderr


def test_expired_last_step_holds_nothing_back(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.jobs.charge.enqueue(1)
    shop.jobs.ship.using(expires_in=3600).enqueue(1)
    shop.work("charge")
    pass_two_hours(monkeypatch)

    assert (follow_recipe("--all"), get_entries()) == ("", [])


# What the pages show ---------------------------------------------------------------------


@pytest.mark.parametrize("orders", [5, 24], ids=["no gap", "gap"])
@pytest.mark.parametrize("has_newer_failure", [False, True])
def test_errors_shows_the_cause_behind_many_later_steps(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, orders: int, *, has_newer_failure: bool
) -> None:
    fail_orders(shop, *range(orders))
    if has_newer_failure:
        shop.jobs.ship.enqueue(99)
        shop.work("ship")
    limit_scans(monkeypatch, 8)
    monkeypatch.setattr(recent_dead_letters, "PROBE_SIZE", 4)
    monkeypatch.setattr(recent_dead_letters, "MAX_CALLS", 2)

    row, *_others = get_page(shop.client, admin_url("errors")).tables["failures"]

    assert row["Task or topic"].text == CHARGE
    assert CHARGE in run_cli("errors").stdout
    summary = run_cli("errors", "--json").document["dead_letters"]
    assert CHARGE in {kind["name"] for kind in summary["kinds"]}
    assert (summary["letters_seen"] <= 16, summary["is_complete"]) == (True, orders == 5)


def follow_counts(shop: Shop) -> list[tuple[str, str]]:
    """Return each linked count on Errors, and the label of the Delete button that it leads to."""
    page = get_page(shop.client, admin_url("errors")).html
    pattern = rf'href="({re.escape(admin_url("dead"))}\?[^"]+)"[^>]*>(?:<[^>]+>|\s|and)*(\d+)'
    return [
        (count, re.findall(r"Delete \d+", shop.client.get(html.unescape(url)).text)[0])
        for url, count in re.findall(pattern, page)
    ]


@pytest.mark.parametrize("shows_errors", [True, False])
def test_counts_on_errors_lead_to_exactly_what_they_count(
    shop: Shop, settings: Any, *, shows_errors: bool
) -> None:
    options = {"SHOW_ERRORS": shows_errors, "SHOW_PAYLOADS": shows_errors}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    fail_orders(shop, 1, 2, 3)
    assert sorted(follow_counts(shop)) == [("3", "Delete 3"), ("6", "Delete 6")]

    get_queue().drop(DeadLetterFilter(topic=CHARGE, group="order-1"))
    assert follow_counts(shop) == [("2", "Delete 2")]

    get_queue().drop(DeadLetterFilter(topic=CHARGE))
    assert follow_counts(shop) == [("3", "Delete 3")] * 2


def test_later_steps_have_no_link_if_some_were_not_scanned(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_orders(shop, 1)
    fail_single_steps(shop, 4)
    shop.order(2)
    shop.work("pack")
    limit_scans(monkeypatch, 2)

    assert follow_counts(shop) == [("1", "Delete 1")]


def test_redrive_dialog_names_only_the_steps_that_will_run(shop: Shop) -> None:
    fail_orders(shop, 1, 2)
    assert "will return" not in shop.form("redrive", "dead", reason="group").text
    run_cli("redrive", "--topic", CHARGE, "--group", "order-2")
    shop.work()

    form = shop.form("redrive", "dead", reason="group")

    assert re.findall(r"\w+\(\d\)|\d more", form.text) == ["pack(2)", "ship(2)"]
    assert "wait for an earlier step: 2" in form.text
    shop.submit(form)
    assert work(shop) == {2: ["pack", "ship"]}


def test_reason_for_leaving_steps_is_not_hidden(shop: Shop, settings: Any) -> None:
    options = {"SHOW_ERRORS": False, "SHOW_PAYLOADS": False}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    [charge] = fail_orders(shop, 1)

    shop.submit(shop.form("redrive", "dead", reason="group"))

    assert "wait for an earlier step: 2" in get_page(shop.client, admin_url("jobs")).html
    text = html.unescape(get_page(shop.client, admin_url("dead")).html)
    assert f"behind failed message {charge.id}" in text
    assert ("KeyError: (hidden)" in text, "'charge'" in text) == (True, False)


def test_redrive_dialog_says_if_it_omits_later_steps(shop: Shop) -> None:
    fail_orders(shop, 1, 2)

    assert "omits 4 later steps" in shop.form("redrive", "dead", topic=CHARGE).text
    assert "omits 4" in get_selection_form(shop, "redrive", get_entries(topic=CHARGE)).text
    assert "omits" not in shop.form("redrive", "dead", group="order-1").text


def test_cancelling_a_task_mentions_its_unsent_rows(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mentions_outbox(topic: str) -> set[bool]:
        texts = (
            shop.form("cancel-topic", "topic", topic=topic).text,
            answer(monkeypatch, "n\n", "cancel-topic", topic),
            run_cli("cancel-topic", topic, "--yes").stderr,
        )
        return {"outbox" in text for text in texts}

    with transaction.atomic():  # The row is only sent after the commit.
        shop.jobs.charge.enqueue(1)
        assert mentions_outbox(CHARGE) == {True}
        assert mentions_outbox("tests.jobs.ship") == {False}
        monkeypatch.setattr(outbox_rows, "MAX_CHECKED_ROWS", 0)
        assert mentions_outbox("tests.jobs.ship") == {True}
    relay()
    assert mentions_outbox(CHARGE) == {False}
