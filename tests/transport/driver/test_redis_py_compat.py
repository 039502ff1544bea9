"""Tests for compatibility with a redis-py release that renames its undocumented methods."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.servers import Server

# Rename the methods in redis-py's source at import time.
PROGRAM = r"""
import importlib.machinery, re, sys

NAMES = {"can_read": "has_unread_data", "send_packed_command": "write_packed", "_connect": "_open"}

class Renaming(importlib.machinery.SourceFileLoader):
    def get_code(self, name):
        source = self.get_source(name)
        for old, new in NAMES.items():
            source = re.sub(rf"\b{old}\b", new, source)
        return compile(source, self.path, "exec", dont_inherit=True)

class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name.partition(".")[0] != "redis":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        spec.loader = Renaming(name, spec.origin)
        return spec

sys.meta_path.insert(0, Finder)
url, prefix, directory = sys.argv[1:]

import asyncio
from pathlib import Path

import redis, redis.asyncio
from groupqueue import AsyncRedisTransport, RedisTransport
from groupqueue.transport.embedded.autostart_connections import embedded_client

assert not hasattr(redis.Connection, "can_read")

def work(client):
    transport = RedisTransport(client, prefix)
    transport.publish("group", b"1")
    assert transport.wait_for_wakeup(1, should_continue=lambda: True)
    assert transport.ack(transport.claim("worker", 30)) == 0

async def awork():
    transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(url), prefix)
    await transport.publish("group", b"1")
    assert await transport.ack(await transport.claim("worker", 30)) == 0
    await transport.close()

work(redis.Redis.from_url(url))
asyncio.run(awork())
work(embedded_client(Path(directory)))
"""


@pytest.mark.long
def test_transport_works_without_undocumented_redis_py_methods(
    server: Server, queue_prefix: str, tmp_path: Path
) -> None:
    arguments = [server.url, queue_prefix, str(tmp_path / "embedded")]
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, *arguments], capture_output=True, text=True, check=False
    )

    assert result.returncode == 0, result.stderr
