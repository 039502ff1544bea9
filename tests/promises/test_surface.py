"""Check the backwards compatibility of everything listed in `surface.toml`."""

from __future__ import annotations

import importlib.metadata
import inspect
import io
import json
import os
import shlex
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
from groupqueue.common.compat import RENAMES
from groupqueue.core.halts import HaltFilter
from groupqueue.core.jobs import BulkJob
from groupqueue.core.problem_ids import PROBLEM_IDS
from groupqueue.exceptions import DedupConflict, PartlyPublished, StaleLease
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.worker import child
from support.servers import Server
from tests.markdown import DOCS, ROOT, coded, rows
from tests.promises.stored import SCHEMA_1, handled, record_delivery, restore
from tests.worker.fork_server import run_python

if TYPE_CHECKING:
    from pytest_django import Settings

SURFACE: dict[str, Any] = tomllib.loads(Path(__file__).with_name("surface.toml").read_text())
RENAMED = {pair for renames in RENAMES.values() for pair in renames.items()}


@pytest.fixture
def stored(default_client: redis.Redis) -> Any:
    """A queue with groups in every state, and a stray key for the audit to find."""
    restore(default_client, SCHEMA_1)
    default_client.set("gq:{default:0}:stranger", "")
    queue = get_queue()
    queue.start()
    queue.submit(BulkJob(kind="resume", wanted=HaltFilter()))
    return queue


@pytest.fixture
def namespace(stored: Any, default_server: Server, settings: Settings) -> Iterator[dict[str, Any]]:
    """The objects that the expressions in `surface.toml` refer to."""
    connection = {"CONNECTION": default_server.url}
    settings.GROUPQUEUE = {"default": connection, "small": connection | {"MAX_GROUP_DEPTH": 1}}
    publish("promises.unknown", None, group="unhandled")
    result = run_until_empty(raise_errors=False)
    with capture_published() as published:
        record_delivery.publish(None, group=None)
    transport = RedisTransport(redis.Redis.from_url(default_server.url), "gq:{program:0}")
    async_client = redis.asyncio.Redis.from_url(default_server.url)
    transport.publish("group", b"payload")
    reply = transport.turn("worker", [], 1, visibility=30)
    transport.ack(reply.leases[0])
    with pytest.raises(StaleLease) as stale:
        transport.ack(reply.leases[0])
    with pytest.raises(DedupConflict) as conflict:
        publish("promises.kept", "another", group="once", dedup_key="payment-1")
    # The last message is sent in a second chunk and exceeds its group's depth limit.
    messages = [Outgoing("promises.kept", None, group=str(n % 500)) for n in range(501)]
    with pytest.raises(PartlyPublished) as partly:
        publish_many(messages, queue="small")
    yield {
        "async_transport": AsyncRedisTransport(async_client, "gq:{program:0}"),
        "conflict": conflict.value,
        "delivery": handled[0],
        "full": partly.value.__cause__,
        "groupqueue": groupqueue,
        "handler": record_delivery,
        "partly": partly.value,
        "published": published,
        "queue": stored,
        "ran": result,
        "stale": stale.value,
        "transport": transport,
        "turned": reply,
    }
    transport.close()


def test_python_names_and_signatures_are_compatible(namespace: dict[str, Any]) -> None:
    missing = []
    for expression, entries in SURFACE["python"].items():
        target = eval(expression, namespace)
        for entry in entries:
            name, is_call, parameters = entry.partition("(")
            if not hasattr(target, name) or (
                is_call and not accepts(getattr(target, name), parameters.removesuffix(")"))
            ):
                missing.append(f"{expression}.{entry}")

    assert missing == []


def accepts(function: Callable[..., Any], parameters: str) -> bool:
    """Return whether the current signature is backwards compatible with the released one."""
    current = inspect.signature(function)
    released = inspect.signature(eval(f"(lambda {parameters}: None)")).parameters.values()
    for subset in (released, [param for param in released if param.default is param.empty]):
        # Use each parameter's name as its value.
        by_name = {param.name: param.name for param in subset}
        positional = [param.name for param in subset if param.kind is not param.KEYWORD_ONLY]
        keywords = {name: name for name in by_name if name not in positional}
        try:
            by_position = current.bind(*positional, **keywords).arguments
            current.bind(**by_name)
        except TypeError:
            return False
        # A renamed parameter keeps its position, and its old name is accepted as a keyword.
        for name, value in by_position.items():
            if name != value and value in positional and (value, name) not in RENAMED:
                return False
    return True


def test_exception_hierarchy_is_compatible() -> None:
    for name, base_name in SURFACE["errors"].items():
        base = getattr(exceptions, base_name, Exception)
        assert issubclass(getattr(exceptions, name), base), f"{name} must subclass {base_name}"


def test_signal_arguments_and_log_fields_are_compatible(default_client: redis.Redis) -> None:
    for action in ("publish", "halt", "die", "lose the lease"):
        publish("program.eventful", action, group=action)
    publish("program.eventful", "expire", group="expire", expires_in=0.001)

    environment = {"DJANGO_SETTINGS_MODULE": "tests.promises.program.settings"}
    worker = run_python(
        "-m",
        "django",
        "run_group_workers",
        "--burst",
        "--verbosity",
        "2",
        cwd=ROOT,
        env=os.environ | environment,
    )
    assert worker.returncode == 0, worker.stderr

    events = [json.loads(line) for line in worker.stdout.splitlines() if line.startswith("[")]
    signals = {name: fields for kind, name, fields in events if kind == "signal"}
    for name, fields in SURFACE["signals"].items():
        assert set(fields) <= set(signals.get(name, ())), f"{name}: {signals.get(name)}"
    records = [set(fields) for kind, _, fields in events if kind == "record"]
    assert set(SURFACE["log_fields"]) <= set().union(*records)
    assert all("action" in fields for fields in records)


def test_command_lines_from_earlier_releases_are_accepted() -> None:
    for command, lines in SURFACE["commands"].items():
        parser = load_command_class("groupqueue", command).create_parser("manage.py", command)
        for line in lines:
            parser.parse_args(shlex.split(line))


def test_exit_codes_and_json_keys_are_compatible(
    stored: Any, default_server: Server, settings: Settings
) -> None:
    bad_credentials_url = default_server.url.replace("//", "//nobody:wrong@")
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"refused": {"CONNECTION": bad_credentials_url}}

    codes = {line: run(line)[0] for line in SURFACE["exit_codes"]}
    assert codes == SURFACE["exit_codes"]
    for line, keys in SURFACE["json"].items():
        actual = set(paths(json.loads(run(f"{line} --json")[1])))
        assert set(keys) <= actual, f"{line}: {set(keys) - actual}"


@pytest.mark.usefixtures("stored")
def test_redrive_reports_the_steps_that_it_leaves_behind_a_failure() -> None:
    run_until_empty()  # This dead-letters the rest of the group "doomed".

    code, output = run("redrive --reason group --json")

    document = json.loads(output)
    assert (code, document["letters"], document["left"]) == (1, 0, 2)


def run(line: str) -> tuple[int, str]:
    """Run `group_queues` and return its exit code and output."""
    output = io.StringIO()
    try:
        call_command("group_queues", *shlex.split(line), stdout=output)
    except CommandError as error:
        return error.returncode, output.getvalue()
    return 0, output.getvalue()


def paths(document: Any, prefix: str = "") -> Iterator[str]:
    """Yield the keys of a JSON document as dotted paths, such as `tiers.due`."""
    for entry in document if isinstance(document, list) else [document]:
        for key, value in entry.items() if isinstance(entry, dict) else ():
            yield prefix + key
            yield from paths(value, f"{prefix}{key}.")


def test_every_setting_is_accepted(settings: Settings) -> None:
    settings.GROUPQUEUE = SURFACE["settings"]

    assert [message for message in run_checks() if str(message.id).startswith("groupqueue.")] == []


def test_identifiers_from_earlier_releases_still_exist(
    request: pytest.FixtureRequest,
) -> None:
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
    action_rows = rows(DOCS / "reference/log-actions.md", "Actions")
    log_actions = {action for row in action_rows for action in coded(row[0])}
    extras = importlib.metadata.metadata("groupqueue").get_all("Provides-Extra", [])

    assert set(SURFACE["permissions"]) <= permissions
    assert set(SURFACE["checks"]) <= checks  # The documented ids are verified in tests/docs.
    assert set(SURFACE["log_actions"]) <= log_actions  # So are the documented actions.
    assert set(SURFACE["problems"]) <= PROBLEM_IDS
    assert set(SURFACE["extras"]) <= set(extras)
    assert {name: reverse(name) for name in SURFACE["urls"]} == SURFACE["urls"]
    for fixture in SURFACE["pytest_fixtures"]:
        request.getfixturevalue(fixture)
