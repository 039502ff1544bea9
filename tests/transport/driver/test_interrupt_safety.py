"""Tests that a call interrupted by a signal handler doesn't affect the next call."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import redis

from support.servers import Server

# Replies vary in length, so that reading another call's reply is detected.
PROGRAM = """
import json, random, signal, sys
if sys.argv[3] == "without hiredis":
    sys.modules["hiredis"] = None
import redis
from redis.utils import HIREDIS_AVAILABLE
from groupqueue.core.messages import Lease
from groupqueue.transport.redis import RedisTransport

assert HIREDIS_AVAILABLE == (sys.argv[3] == "with hiredis")
url, prefix = sys.argv[1:3]
transport = RedisTransport(redis.Redis.from_url(url + "&health_check_interval=1"), prefix)
leases = [Lease(f"nobody-{n}", 10**15 + n, "0" * 32, b"", 0, 1, 0, 0, 0) for n in range(9)]

class Interrupted(BaseException):
    pass

armed = False

def interrupt(number, frame):
    if armed:
        raise Interrupted

transport.publish("group", b"1")  # On a slow machine, every later publish may be interrupted.
transport.close()
signal.signal(signal.SIGALRM, interrupt)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.0007)
interrupted = wrong = 0
while interrupted < 600:
    requested = leases[: random.randint(1, 9)]
    try:
        try:
            armed = True
            lost = transport.renew(requested, 30)
            transport.publish("group", b"1")
        finally:
            armed = False
    except Interrupted:
        armed = False
        interrupted += 1
        if interrupted % 50 == 0:
            transport.close()
    else:
        wrong += lost != requested
signal.setitimer(signal.ITIMER_REAL, 0)
print(json.dumps({"interrupted": interrupted, "wrong": wrong}))
"""


@pytest.mark.long
@pytest.mark.parametrize("hiredis", ["with hiredis", "without hiredis"])
@pytest.mark.failure_mode(row=20)
def test_interrupted_call_leaves_no_stale_reply(
    spare_server: Server, raw_client: redis.Redis, queue_prefix: str, hiredis: str
):
    raw_client.flushall()

    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, f"{spare_server.url}?db=3", queue_prefix, hiredis],
        capture_output=True,
        text=True,
        check=False,
    )

    # Don't check stderr: exceptions raised in destructors are printed there.
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {"interrupted": 600, "wrong": 0}
    # A connection with an incomplete handshake would have written to database 0.
    assert list(raw_client.info("keyspace")) == ["db3"]
