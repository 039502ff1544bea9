"""Helpers for running `group_queues` and setting up queue state."""

from __future__ import annotations

import functools
import io
import json
import sys
from typing import Any, NamedTuple

import pytest
import redis
from django.core.management import call_command
from django.core.management.base import CommandError

from groupqueue import get_queue
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import Lease
from groupqueue.management.commands.group_queues import Command
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport


class CommandResult(NamedTuple):
    """The exit code, output and error message of a subcommand."""

    code: int
    stdout: str
    error: str
    stderr: str

    @property
    def document(self) -> Any:
        """The output parsed as JSON."""
        return json.loads(self.stdout)


class CachedParserCommand(Command):
    """A command that caches its argument parser, which is slow to build."""

    create_parser = functools.cache(Command.create_parser)


COMMAND = CachedParserCommand()


def run_cli(*arguments: object) -> CommandResult:
    """Run a `group_queues` subcommand in this process."""
    stdout, stderr = io.StringIO(), io.StringIO()
    code, message = 0, ""
    try:
        call_command(COMMAND, *map(str, arguments), stdout=stdout, stderr=stderr)
    except CommandError as error:
        code, message = error.returncode, str(error)
    return CommandResult(code, stdout.getvalue(), message, stderr.getvalue())


class QueueHelper:
    """A helper that puts groups of the default queue into specific states."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = client

    @property
    def queue(self) -> Queue:
        return get_queue()

    @property
    def transport(self) -> RedisTransport:
        return get_transport()

    def publish(self, group: str, *payloads: Any, topic: str = "note", tier: int = 0) -> list[str]:
        """Publish one message per payload, or a single default message, and return the ids."""
        encode = JSONCodec().encode
        return [
            self.transport.publish(group, encode(topic, payload, None), tier)
            for payload in payloads or (1,)
        ]

    def claim(self, worker_id: str = "worker-1") -> Lease:
        """Claim the next due group."""
        lease = self.transport.claim(worker_id, 60)
        assert lease is not None
        return lease

    def park(self, group: str) -> None:
        """Publish a message and fail it with a one-hour retry delay."""
        self.publish(group)
        self.transport.nack(self.claim(), 3600, error="RuntimeError: out of paint")

    def halt(self, group: str) -> None:
        """Publish a message and halt its group."""
        self.publish(group)
        self.transport.settle(Settlement.halt(self.claim(), "max_attempts", "RuntimeError: boom"))

    def dead_letter(
        self, group: str, *payloads: Any, topic: str = "note", reason: str = "why"
    ) -> None:
        """Publish messages and dead-letter them in order."""
        self.publish(group, *payloads, topic=topic)
        for _ in payloads or (1,):
            self.transport.settle(Settlement.dead(self.claim(), reason, "RuntimeError: boom"))

    def waiting(self, group: str) -> list[Any]:
        """Return the payloads of a group's messages in delivery order."""
        return [message.payload for message in self.queue.peek(group, limit=200).messages]


class Terminal(io.StringIO):
    """A stream that simulates a terminal."""

    def isatty(self) -> bool:
        return True


def type_input(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    """Simulate a user typing `text` at a terminal."""
    monkeypatch.setattr(sys, "stdin", Terminal(text))


def dump_keys(helper: QueueHelper) -> dict[bytes, bytes]:
    """Return the serialised value of every key."""
    return {key: helper.client.dump(key) for key in helper.client.keys("*")}


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    """A `QueueHelper` for the default queue, which starts out empty."""
    return QueueHelper(default_client)
