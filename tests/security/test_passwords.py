"""Tests that Redis passwords never appear in output, logs or errors."""

from __future__ import annotations

import io
import logging
import re
import tempfile
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import redis
import redis.asyncio
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from django.urls import reverse
from pytest_django import Settings

from groupqueue import conf, get_queue, publish
from groupqueue.exceptions import ConfigurationError, GroupQueueError, InvalidArgument
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.connections import get_transport, location, reset_transports
from groupqueue.transport.redis import RedisTransport
from support.servers import Server, free_port, start_server
from tests.management.conftest import run_cli
from tests.table_rows import row
from tests.worker.harness import WorkerHarness

PASSWORD = "moonlit harbour/quay:seventeen"
WRONG_PASSWORD = f"{PASSWORD}!"
FORMS = ("user", "query", "unix", "alias", "location", "callable")


@pytest.fixture(autouse=True)
def _reset_transports() -> Iterator[None]:
    yield
    reset_transports()


@pytest.fixture
def socket() -> Iterator[Path]:
    """A path for a Unix socket. On macOS, one in `tmp_path` would be too long."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder, "socket")


@pytest.fixture
def protected_server(tmp_path: Path, socket: Path) -> Iterator[Server]:
    """A password-protected server that also listens on a Unix socket."""
    args = ("--requirepass", PASSWORD, "--unixsocket", str(socket))
    server = start_server("valkey", tmp_path / "guarded", extra_args=args)
    try:
        yield server
    finally:
        server.stop()


def connection(
    settings: Settings, form: str, port: int, socket: Path, password: str
) -> str | Callable[[], redis.Redis]:
    """Return a CONNECTION setting that supplies the password in the given form."""
    escaped = quote(password, safe="")
    options = {"CLIENT_CLASS": "django_redis.client.DefaultClient"}
    cache = {"BACKEND": "django_redis.cache.RedisCache", "OPTIONS": options}
    match form:
        case "user":
            return f"redis://default:{escaped}@127.0.0.1:{port}/0"
        case "query":
            return f"redis://127.0.0.1:{port}/0?username=default&password={escaped}"
        case "unix":
            return f"unix://default:{escaped}@{socket}?db=0"
        case "alias":
            cache["OPTIONS"] = options | {"PASSWORD": password}
            cache["LOCATION"] = f"redis://127.0.0.1:{port}/0"
        case "location":
            cache["LOCATION"] = f"redis://:{escaped}@127.0.0.1:{port}/0"
        case "callable":
            return lambda: redis.Redis("127.0.0.1", port, password=password)
    settings.CACHES = {"default": settings.CACHES["default"], "queue": cache}
    return "queue"


def collect_output(caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]) -> str:
    """Exercise the CLI, admin, API and system checks, and return all of their output."""
    caplog.set_level(logging.DEBUG)
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    page = reverse("admin:groupqueue_groupqueue_changelist")
    action_url = reverse("admin:groupqueue_groupqueue_act", args=["pause"])
    output: list[object] = [
        *(run_cli(*command) for command in (["stats"], ["explain", "g"], ["doctor", "--json"])),
        *(
            run_cli(*command)
            for command in (["doctor"], ["watch", "--count", 1], ["purge", "g", "--yes"])
        ),
        client.get(page).content.decode(),
        client.post(action_url, {"queue": "default", "group": "g"}, follow=True).content.decode(),
        repr_or_traceback(lambda: publish("t", 1, group="g", on_commit=False)),
        *(
            repr_or_traceback(partial(function, "default"))
            for function in (get_transport, get_queue, conf.get_config)
        ),
        repr_or_traceback(partial(location, "default")),
    ]
    out = io.StringIO()
    call_command("check", "--deploy", "--fail-level", "CRITICAL", stdout=out, stderr=out)
    return "\n".join([*map(str, output), out.getvalue(), caplog.text, *capsys.readouterr()])


def repr_or_traceback(function: Callable[[], object]) -> str:
    """Call a function and return the repr of its result, or its full traceback."""
    try:
        return repr(function())
    except GroupQueueError:
        return traceback.format_exc()


def assert_no_password(text: str) -> None:
    """Assert that no part of the password appears in the text."""
    for word in re.findall(r"\w+", PASSWORD):
        assert word not in text


@pytest.mark.long
@pytest.mark.django_db
@pytest.mark.parametrize(
    ("failure", "form"),
    [
        ("none", "alias"),
        ("wrong password", "user"),
        ("unreachable", "callable"),
        *(pytest.param("none", form, marks=pytest.mark.long) for form in FORMS),
        *(pytest.param("wrong password", form, marks=pytest.mark.long) for form in FORMS),
    ],
)
def test_output_omits_password(
    settings: Settings,
    socket: Path,
    protected_server: Server,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    *,
    failure: str,
    form: str,
) -> None:
    password = PASSWORD if failure == "none" else WRONG_PASSWORD
    port = free_port() if failure == "unreachable" else protected_server.port
    value = connection(settings, form, port, socket, password)
    settings.GROUPQUEUE = {"default": {"CONNECTION": value}}

    output = collect_output(caplog, capsys)

    expected = {"none": "no problems found", "wrong password": "authentication failed"}
    assert expected.get(failure, "Redis is not available") in output
    assert_no_password(output)


def test_worker_output_omits_password(
    harness: WorkerHarness, settings: Settings, socket: Path, protected_server: Server
) -> None:
    right = connection(settings, "query", protected_server.port, socket, PASSWORD)
    wrong = connection(settings, "unix", protected_server.port, socket, WRONG_PASSWORD)
    harness.add_queue("guarded", CONNECTION=right)
    harness.add_queue("refused", CONNECTION=wrong)
    worker = harness.start_worker("--verbosity", 3, queues=["guarded", "refused"])

    worker.wait_for_logged("authentication failed")
    harness.publish("fail", queue="guarded")
    worker.wait_for_logged("Message failed")
    worker_fields = [view.fields for view in get_queue("guarded").snapshot().workers]
    worker.signal()

    assert worker.wait() == 0
    assert worker_fields
    assert_no_password(f"{worker_fields}{worker.printed}{worker.log}")


# Invalid settings ----------------------------------------------------------------------------


MALFORMED_URLS = [
    "redis://:mid#night@host:1/0",
    "redis://:12#night@host:1/0",
    "redis://user:12#night@host:1/0",
    "redis://user:12?night@host:1/0",
    "redis://user:12?a=b&night@host:1/0",
    "redis://user:12/night@host:1/0",
    "redis://:mid/night@host:1/0",
    "redis://:mid[night]@host:1/0",
    "redis://:[night@host:1/0",
    "redis://:night\u2100@host:1/0",
    "redis://night@host:mid/0",
    "redis://:night@host:99999/0",
    "redis://:night@host:1/0?no_such_option=1",
    "redis://host:1/0?password=night&no_such_option=1",
    "redis://host:1/0?password=night&socket_timeout=soon",
    "unix://:night@/socket?db=zero",
    "unix://:mid#night@/socket",
]


def test_malformed_url_error_omits_password(
    settings: Settings,
) -> None:
    options = {"CLIENT_CLASS": "django_redis.client.DefaultClient"}
    backend = "django_redis.cache.RedisCache"
    for url in MALFORMED_URLS:
        settings.CACHES = {"queue": {"BACKEND": backend, "LOCATION": url, "OPTIONS": options}}
        for setting, value in (("GROUPQUEUE", url), ("CACHES", "queue")):
            settings.GROUPQUEUE = {"default": {"CONNECTION": value}}
            with row(setting, url), pytest.raises(ConfigurationError) as exc_info:
                location("default")
            result = run_cli("stats")

            assert result.code == 2
            assert str(exc_info.value).startswith(setting)
            output = "".join(traceback.format_exception(exc_info.value)) + result.error
            for part in ("night", "user:12", ":12 ", " 12"):
                assert part not in output, (setting, url)


def test_invalid_connection_error_omits_value(settings: Settings) -> None:
    for value in [":night://x@host", "user:night://host", ":night", "night night", "://night", 7]:
        settings.GROUPQUEUE = {"default": {"CONNECTION": value}}

        result = run_cli("stats")

        assert result.code == 2, value
        assert "night" not in result.error
        assert "night" not in str(conf.get_errors())


def test_error_for_a_callable_that_returns_an_invalid_value_omits_the_value(
    settings: Settings,
) -> None:
    for value in [
        "redis://:night@host:1/0",
        redis.ConnectionPool(host="host", password="night"),
        {"password": "night"},
    ]:
        settings.GROUPQUEUE = {"default": {"CONNECTION": lambda value=value: value}}
        with (
            row(value),
            pytest.raises(ConfigurationError, match=r"redis\.Redis") as exc_info,
        ):
            location("default")

        assert "night" not in str(exc_info.value)


def test_error_for_a_client_of_the_wrong_type_omits_its_repr() -> None:
    class LeakyClient:
        """A client that exposes its password in its repr, as some drivers do."""

        def __repr__(self) -> str:
            return "<password=night>"

    wrong: Any = LeakyClient()
    for transport in (RedisTransport, AsyncRedisTransport):
        with pytest.raises(InvalidArgument) as exc_info:
            transport(wrong, "gq:{default:0}")
        assert "night" not in str(exc_info.value)
