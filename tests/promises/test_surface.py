"""Does a program written against a release find all that it relies on? `surface.toml` lists it."""

from __future__ import annotations

import importlib.metadata
import inspect
import io
import json
import os
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import redis
import redis.asyncio
from django.apps import apps
from django.contrib.auth import get_permission_codename
from django.core.checks import run_checks
from django.core.management import CommandError, call_command, load_command_class
from django.urls import reverse

import groupqueue
import groupqueue.core.actions
import groupqueue.core.calls
import groupqueue.core.codec
import groupqueue.core.views
import groupqueue.integrations.opentelemetry
import groupqueue.integrations.structlog
import groupqueue.middleware
import groupqueue.tasks
import groupqueue.testing
from groupqueue import (
    AsyncRedisTransport,
    Outgoing,
    RedisTransport,
    exceptions,
    get_queue,
    publish,
    publish_many,
)
from groupqueue.core.halts import HaltFilter
from groupqueue.core.jobs import BulkJob
from groupqueue.exceptions import DedupConflict, PartlyPublished, StaleLease
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.worker import child
from tests.markdown import DOCS, ROOT, coded, rows
from tests.promises.stored import SCHEMA_1, handled, keep, restore
from tests.servers import Server

if TYPE_CHECKING:
    from pytest_django import Settings

SURFACE: dict[str, Any] = tomllib.loads(Path(__file__).with_name("surface.toml").read_text())


@pytest.fixture
def stored(default_client: redis.Redis) -> Any:
    """A queue with some of everything, and a fault that an audit finds."""
    restore(default_client, SCHEMA_1)
    default_client.set("gq:{default:0}:stranger", "")
    queue = get_queue()
    queue.start()
    queue.submit(BulkJob(kind="resume", wanted=HaltFilter()))
    return queue


@pytest.fixture
def program(stored: Any, default_server: Server, settings: Settings) -> Iterator[dict[str, Any]]:
    """What a program has at hand, by the names that the list gives it."""
    connection = {"CONNECTION": default_server.url}
    settings.GROUPQUEUE = {"default": connection, "small": connection | {"MAX_GROUP_DEPTH": 1}}
    publish("promises.unknown", None, group="unhandled")
    ran = run_until_empty(raise_errors=False)
    with capture_published() as published:
        keep.publish(None, group=None)
    transport = RedisTransport(redis.Redis.from_url(default_server.url), "gq:{program:0}")
    async_client = redis.asyncio.Redis.from_url(default_server.url)
    transport.publish("group", b"payload")
    turned = transport.turn("worker", [], 1, visibility=30)
    transport.ack(turned.leases[0])
    with pytest.raises(StaleLease) as stale:
        transport.ack(turned.leases[0])
    with pytest.raises(DedupConflict) as conflict:
        publish("promises.kept", "another", group="once", dedup_key="payment-1")
    # The last one is one too many for its group, and leaves in a call of its own.
    messages = [Outgoing("promises.kept", None, group=str(n % 500)) for n in range(501)]
    with pytest.raises(PartlyPublished) as partly:
        publish_many(messages, queue="small")
    yield {
        "async_transport": AsyncRedisTransport(async_client, "gq:{program:0}"),
        "conflict": conflict.value,
        "delivery": handled[0],
        "full": partly.value.__cause__,
        "groupqueue": groupqueue,
        "handler": keep,
        "partly": partly.value,
        "published": published,
        "queue": stored,
        "ran": ran,
        "stale": stale.value,
        "transport": transport,
        "turned": turned,
    }
    transport.close()


def test_every_name_is_there_and_takes_what_it_took(program: dict[str, Any]) -> None:
    missing = []
    for expression, entries in SURFACE["python"].items():
        found = eval(expression, program)
        for entry in entries:
            name, is_call, parameters = entry.partition("(")
            if not hasattr(found, name) or (
                is_call and not takes(getattr(found, name), parameters.removesuffix(")"))
            ):
                missing.append(f"{expression}.{entry}")

    assert missing == []


def takes(function: Callable[..., Any], parameters: str) -> bool:
    """Say whether each call that these parameters allow is possible, and means what it did."""
    today = inspect.signature(function)
    listed = inspect.signature(eval(f"(lambda {parameters}: None)")).parameters.values()
    for given in (listed, [each for each in listed if each.default is each.empty]):
        # Each argument is the name of its parameter.
        by_name = {each.name: each.name for each in given}
        in_place = [each.name for each in given if each.kind is not each.KEYWORD_ONLY]
        others = {name: name for name in by_name if name not in in_place}
        try:
            if today.bind(*in_place, **others) != today.bind(**by_name):
                return False
        except TypeError:
            return False
    return True


def test_errors_are_caught_as_before() -> None:
    for name, caught_as in SURFACE["errors"].items():
        kind = getattr(exceptions, caught_as, Exception)
        assert issubclass(getattr(exceptions, name), kind), f"{name} is no {caught_as}"


def test_a_worker_tells_receivers_and_logs_what_it_told(default_client: redis.Redis) -> None:
    for wish in ("publish", "halt", "die", "lose the lease"):
        publish("program.eventful", wish, group=wish)
    publish("program.eventful", "expire", group="expire", expires_in=0.001)

    program = {"DJANGO_SETTINGS_MODULE": "tests.promises.program.settings"}
    worker = subprocess.run(
        [sys.executable, "-m", "django", "run_group_workers", "--burst", "--verbosity", "2"],
        cwd=ROOT,
        env=os.environ | program,
        capture_output=True,
        text=True,
        check=False,
    )
    assert worker.returncode == 0, worker.stderr

    told = [json.loads(line) for line in worker.stdout.splitlines() if line.startswith("[")]
    signals = {name: fields for kind, name, fields in told if kind == "signal"}
    for name, fields in SURFACE["signals"].items():
        assert set(fields) <= set(signals.get(name, ())), f"{name}: {signals.get(name)}"
    records = [set(fields) for kind, _, fields in told if kind == "record"]
    assert set(SURFACE["log_fields"]) <= set().union(*records)
    assert all("action" in fields for fields in records)


def test_every_command_line_is_understood() -> None:
    for command, lines in SURFACE["commands"].items():
        parser = load_command_class("groupqueue", command).create_parser("manage.py", command)
        for line in lines:
            parser.parse_args(shlex.split(line))


def test_commands_exit_and_answer_as_before(
    stored: Any, default_server: Server, settings: Settings
) -> None:
    refused = default_server.url.replace("//", "//nobody:wrong@")
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"refused": {"CONNECTION": refused}}

    codes = {line: run(line)[0] for line in SURFACE["exit_codes"]}
    assert codes == SURFACE["exit_codes"]
    for line, keys in SURFACE["json"].items():
        found = set(paths(json.loads(run(f"{line} --json")[1])))
        assert set(keys) <= found, f"{line}: {set(keys) - found}"


def run(line: str) -> tuple[int, str]:
    """Return the exit code of `group_queues`, and what it printed."""
    printed = io.StringIO()
    try:
        call_command("group_queues", *shlex.split(line), stdout=printed)
    except CommandError as error:
        return error.returncode, printed.getvalue()
    return 0, printed.getvalue()


def paths(document: Any, before: str = "") -> Iterator[str]:
    """Yield the keys of a JSON document, those within others as `tiers.due`."""
    for entry in document if isinstance(document, list) else [document]:
        for key, value in entry.items() if isinstance(entry, dict) else ():
            yield before + key
            yield from paths(value, f"{before}{key}.")


def test_every_setting_is_accepted(settings: Settings) -> None:
    settings.GROUPQUEUE = SURFACE["settings"]

    assert [message for message in run_checks() if str(message.id).startswith("groupqueue.")] == []


def test_a_project_refers_to_the_same_names(request: pytest.FixtureRequest) -> None:
    assert SURFACE["environment"] == [child.WORKER_ENV_VAR]
    models = [model._meta for model in apps.get_app_config("groupqueue").get_models()]
    permissions = {
        f"groupqueue.{name}"
        for model in models
        for name in (
            *(get_permission_codename(action, model) for action in model.default_permissions),
            *dict(model.permissions),
        )
    }
    checks = {coded(row[0])[0] for row in rows(DOCS / "reference/checks.md", "Checks")}
    extras = importlib.metadata.metadata("groupqueue").get_all("Provides-Extra", [])

    assert set(SURFACE["permissions"]) <= permissions
    assert set(SURFACE["checks"]) <= checks  # which another test holds against the code
    assert set(SURFACE["extras"]) <= set(extras)
    assert {name: reverse(name) for name in SURFACE["urls"]} == SURFACE["urls"]
    for fixture in SURFACE["pytest_fixtures"]:
        request.getfixturevalue(fixture)
