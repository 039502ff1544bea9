"""Tests that credentials never appear in errors."""

from __future__ import annotations

import traceback
from collections import deque
from contextlib import closing
from pathlib import Path

import pytest
import redis

from groupqueue import RedisTransport
from groupqueue.exceptions import GroupQueueError, ServerUnavailable, WrongShards
from groupqueue.transport import redaction
from groupqueue.transport.error_translation import translate_error
from support.clusters import HOST
from support.servers import Server, available_kinds, free_port, start_server

SECRET = "hunter2, it's-s3cret"


@pytest.fixture(autouse=True)
def _forget_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redaction, "_passwords", set())
    monkeypatch.setattr(redaction, "_tokens", deque(maxlen=redaction.MAX_TOKENS))


def describe_chain(error: BaseException | None) -> str:
    """Return all that an error tracker could show, including suppressed contexts."""
    if error is None:
        return ""
    own = "".join(traceback.format_exception_only(error)) + repr(error)
    return own + describe_chain(error.__cause__) + describe_chain(error.__context__)


def publish_and_fail(client: redis.Redis) -> GroupQueueError:
    transport = RedisTransport(client, "gq:{redaction:0}", fail_fast=True)
    with closing(transport), pytest.raises(GroupQueueError) as raised:
        transport.publish("group", b"1")
    return raised.value


def test_sentinel_password_is_hidden_when_the_sentinels_are_down():
    sentinels = redis.Sentinel([(HOST, free_port())], sentinel_kwargs={"password": SECRET})

    error = publish_and_fail(sentinels.master_for("primary", password=SECRET))

    assert isinstance(error, ServerUnavailable)
    assert "s3cret" not in describe_chain(error)


def test_credentials_are_hidden_when_the_server_quotes_them(tmp_path: Path):
    options = ("--rename-command", "AUTH", "", "--rename-command", "HELLO", "")
    server = start_server(available_kinds()[0], tmp_path, extra_args=options)
    try:
        error = publish_and_fail(redis.Redis(HOST, server.port, password=SECRET * 20))
    finally:
        server.kill()

    assert "unknown command" in str(error)
    assert "s3cret" not in describe_chain(error)


def test_known_secrets_are_hidden_throughout_the_chain():
    class Opaque(Exception):
        def __str__(self) -> str:
            return f"rejected {SECRET}"

    manager = redis.Sentinel([(HOST, free_port())], sentinel_kwargs={"password": SECRET})
    RedisTransport(manager.master_for("primary"), "gq:{redaction:0}")
    error = redis.ConnectionError(f"could not log in with {SECRET.encode()!r}")
    error.add_note(f"tried {SECRET}")
    error.__cause__ = OSError(13, f"denied: {SECRET}")
    error.__context__ = ValueError({"key": SECRET})
    error.__context__.__context__ = Opaque()

    translated = translate_error(error)

    assert "could not log in" in str(translated)
    assert "s3cret" not in str(translated) + describe_chain(error)
    assert isinstance(error.__cause__, PermissionError)


def test_token_from_a_credential_provider_is_hidden(default_server: Server):
    provider = redis.UsernamePasswordCredentialProvider("nobody", SECRET)
    publish_and_fail(redis.Redis(HOST, default_server.port, credential_provider=provider))

    assert "s3cret" not in str(translate_error(redis.ConnectionError(SECRET)))


@pytest.mark.parametrize(
    "text",
    [
        "Connection(db=0,password=s3cret,host=node)",
        "{'ssl_password': 'a, s3cret', 'host': 'node'}",
        "rediss://app:a@s3cret@node:6379/0",
    ],
)
def test_unknown_passwords_are_recognised_by_their_context(text: str):
    message = str(translate_error(redis.ConnectionError(text)))

    assert "s3cret" not in message
    assert "node" in message


def test_short_password_does_not_change_the_meaning_of_an_error():
    redaction.register_secret("1")
    routing = redis.ResponseError("SHARDS 1 [1] the layout has changed")

    for _ in range(2):
        assert isinstance(translate_error(routing), WrongShards)
    assert str(translate_error(redis.ConnectionError("Error 111"))).endswith("Error 111")


def test_circular_chain_is_redacted():
    error = redis.ConnectionError("password=s3cret")
    error.__cause__ = error

    assert "s3cret" not in str(translate_error(error)) + str(error)


def test_exception_that_the_caller_is_handling_is_left_alone() -> None:
    fields = {"password": "too short"}
    client = redis.Redis(HOST, free_port())
    with closing(RedisTransport(client, "gq:{redaction:0}", fail_fast=True)) as transport:
        try:
            raise ValueError(fields)
        except ValueError as error:
            with pytest.raises(ServerUnavailable):
                transport.publish("group", b"body")
            assert error.args == (fields,)  # noqa: PT017
