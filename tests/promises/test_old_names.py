"""Tests that the names of earlier releases keep working."""

from __future__ import annotations

import dataclasses
import inspect
import io
import json
import pickle
import re
from unittest import mock

import pytest
from django.core.management import CommandError, call_command

import groupqueue
from groupqueue import Action, BulkJob, Fault, Queue, conf, exceptions, get_queue, testing
from groupqueue.common.compat import RENAMES
from groupqueue.exceptions import ConfigurationError
from tests.management.conftest import QueueHelper, run_cli
from tests.markdown import DOCS, PAGES, coded, rows, section

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")

TABLE = DOCS / "upgrading-older.md"


def test_table_lists_every_old_name():
    table = {
        coded(owner)[0]: dict(re.findall(r"`(\S+)` → `(\S+)`", names))
        for owner, names in rows(TABLE, "Renamed API")
    }

    assert table == RENAMES


@pytest.mark.slow
def test_manual_uses_no_old_names_outside_the_table():
    patterns = []
    for owner, renames in RENAMES.items():
        for old in renames:
            # Names that are also ordinary words or stored fields only count when used as code.
            is_word = re.fullmatch(r"[A-Z]?[a-z]+", old)
            patterns.append(rf"\b{old}[(=]" if is_word else rf"(?<![\w-]){old}\b")
            if owner.startswith("groupqueue"):
                patterns.append(f"`{old}`")
    pages = [page for page in PAGES if page.name != "CHANGELOG.md"]
    table = section(TABLE, "Renamed API")
    texts = {page: page.read_text().replace(table, "") for page in pages}

    found = {page: re.findall("|".join(patterns), text) for page, text in texts.items()}

    assert {name: names for name, names in found.items() if names} == {}


def test_every_old_python_name_is_installed():
    for module in (groupqueue, testing):
        for old, new in RENAMES[module.__name__].items():
            assert old in module.__all__
            assert getattr(module, old) is getattr(module, new)
    for name, renames in RENAMES.items():
        for module in (groupqueue, testing, exceptions):
            if name in dir(module):
                owner = getattr(module, name)
                functions = [owner, *filter(inspect.isfunction, vars(owner).values())]
                arguments = [inspect.signature(function).parameters for function in functions]
                assert set(renames) <= set(dir(owner)).union(*arguments), name


async def test_queue_accepts_old_methods_and_arguments(default_client):
    helper, queue = QueueHelper(default_client), get_queue(patient=False)
    helper.dead_letter("dead")
    [message_id] = helper.publish("order")

    assert queue.pause("order", why="refund")
    await queue.anote(Action(verb="pause", who="eve", why="refund", via="shell"))

    assert [view.held_reason for view in (await queue.aheld()).groups] == ["refund"]
    assert queue.follow("order", message_id) == queue.message_status("order", message_id)
    [entry] = queue.actions()
    assert (entry.verb, entry.who, entry.why, entry.via) == ("pause", "eve", "refund", "shell")
    assert queue.find("order", most_calls=1).looked_at == 1
    selection = groupqueue.LetterFilter(upto=queue.newest_entries())
    assert len(queue.dead_letters(wanted=selection, among=10).letters) == 1
    assert await queue.adrop(wanted=selection) == 1


@pytest.mark.parametrize("patient", [True, False])
def test_patient_is_the_opposite_of_fail_fast(patient):
    assert vars(Queue("default", patient=patient)) == vars(Queue("default", fail_fast=not patient))


def test_autospecced_queue_accepts_old_names():
    queue = mock.create_autospec(Queue, instance=True)

    queue.drop(wanted=None)

    assert inspect.iscoroutinefunction(Queue.afollow)


def test_old_fields_can_be_replaced():
    job = BulkJob(kind="drop", wanted=groupqueue.LetterFilter(), why="old")

    assert dataclasses.replace(job, why="new").reason == "new"
    assert dataclasses.replace(groupqueue.LetterFilter(upto="1-0"), upto=None).cutoff is None
    assert (
        Fault("group", "a", word="no-tier", detail="")._replace(word="no-place").code == "no-place"
    )


def test_pickles_that_name_an_old_class_can_be_loaded():
    selection = groupqueue.DeadLetterFilter(cutoff="1-0")
    released = pickle.dumps(selection, protocol=2).replace(b"DeadLetterFilter", b"LetterFilter")

    assert pickle.loads(released) == selection


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("calls.leases_and_heartbeats", "Turned"),
        ("calls.settlements", "Settlement"),
        ("inspection.group_and_id_search", "SearchResult"),
        ("inspection.search", "SearchResult"),
        ("operations.error_summary", "ErrorOverview"),
        ("operations.halted_group_search", "HaltFilter"),
        ("inspection.group_and_message_details", "DeadLetter"),
        ("inspection.group_and_message_details", "Peeked"),
    ],
)
def test_pickles_that_name_a_former_module_can_be_loaded(module, name):
    released = f"cgroupqueue.core.{module}\n{name}\n.".encode()

    assert pickle.loads(released) is getattr(groupqueue, name)


@pytest.mark.parametrize(
    "call",
    [
        lambda: Queue("default").pause("order", "a", why="b"),
        lambda: Queue("default").stop(reason="a", why="a"),
        lambda: Action(action="pause", user="eve", reason="a", why="b"),
        lambda: dataclasses.replace(Action(action="pause", user="eve"), reason="a", why="b"),
    ],
)
def test_both_spellings_of_an_argument_are_rejected(call):
    with pytest.raises(TypeError, match=r"why.*reason"):
        call()


def test_stored_data_and_json_keep_their_field_names(default_client):
    queue = get_queue()
    selection = groupqueue.DeadLetterFilter(cutoff="1-0")
    job_id = queue.submit(BulkJob(kind="drop", filter=selection, user="eve", reason="spam"))
    queue.log_action(Action(action="drop", user="eve", reason="spam", source="shell"))
    job = {"kind": "drop", "wanted": {"entries": [], "upto": "1-0"}, "per_second": None}
    job |= {"who": "eve", "why": "spam"}
    entry = {"verb": "drop", "who": "eve", "why": "spam", "via": "shell"}

    assert json.loads(default_client.hget(f"{queue.prefix}:job:{job_id}", "asked")) == job
    [(_, fields)] = default_client.xrange(f"{queue.prefix}:log")
    assert {name.decode(): value.decode() for name, value in fields.items()} == entry
    [shown] = run_cli("jobs", "--json").document["jobs"]
    assert (shown["asked"], "upto" in shown, "request" in shown) == (job, True, False)
    assert entry.items() <= run_cli("log", "--json").document["actions"][0].items()
    assert "looked_at" in run_cli("find", "order", "--json").document
    assert queue.jobs()[0].request.filter == selection


@pytest.mark.parametrize(
    ("old", "value"),
    [("FAILOVER_PATIENCE", 7), ("OUTAGE_PATIENCE", 7), ("OUTAGE_ERRORS", ["zlib.error"])],
)
def test_settings_accept_either_spelling(settings, old, value):
    def load(options):
        settings.GROUPQUEUE = {"default": {"CONNECTION": "default", **options}}
        config = conf.get_config()
        return config.failover_timeout, config.policy

    new = RENAMES["GROUPQUEUE"][old]

    assert load({old: value}) == load({new: value}) != load({})
    with pytest.raises(ConfigurationError, match=f"{old}.*{new}"):
        load({old: value, new: value})
    with pytest.raises(ConfigurationError, match=old):
        load({old: "wrong"})


def test_commands_accept_either_spelling(default_client):
    helper = QueueHelper(default_client)
    helper.dead_letter("dropped")
    cutoff = helper.queue.newest_entries()
    helper.dead_letter("kept")

    assert run_cli("pause", "a", "--why", "refund").code == 0
    call_command("group_queues", "stop", yes=True, why="upgrade", stdout=io.StringIO())

    assert [entry.reason for entry in get_queue().audit_log()] == ["upgrade", "refund"]
    assert run_cli("drop", "--upto", cutoff, "--yes").code == 0
    assert [letter.group for letter in helper.queue.dead_letters().letters] == ["kept"]
    for option in ("--allow-former", "--allow-", "--allow", "--a", "--allow-p"):
        assert run_cli("reshard", "--to", 1, option).code == 0
    with pytest.raises(CommandError, match=r"--why.*--comment") as raised:
        call_command("group_queues", "start", "--why", "a", "--comment", "b")
    assert raised.value.returncode == 2


@pytest.mark.parametrize("option", ["--refused", "--ref", "--re", "--r"])
def test_relay_accepts_old_option_and_value(default_client, option):
    with mock.patch("groupqueue.actions.outbox.relay") as relay:
        relay.return_value.succeeded = False
        run_cli("relay", option, "again")

    assert relay.call_args.args[1] == "retry"
