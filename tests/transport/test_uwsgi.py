"""Tests that processes share no state when forked without Python's fork hooks, as in uWSGI."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import redis

from groupqueue.transport import embedded
from support.servers import DEADLINE_SECONDS, Server, free_port, guardian

SETUP = """
import django, gc, redis
from django.conf import settings

settings.configure(INSTALLED_APPS=["groupqueue"], GROUPQUEUE={"default": {"CONNECTION": %r}})
django.setup()

from groupqueue import apublish, publish

gc.freeze()  # Keeps garbage collection in the children fast.
publish("topic", 0, group="parent")
"""

# Runs in its own process: a fork from C is only safe without other threads.
FORKS = """
import asyncio, ctypes, gc, os, signal, threading, traceback
from groupqueue import signals
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.transport import connections, embedded

def in_child(function):
    reader, writer = os.pipe()
    pid = ctypes.PyDLL(None).fork()
    if pid == 0:
        signal.alarm(60)
        try:
            os.write(writer, repr(function()).encode())
            gc.collect()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0, function
    return os.read(reader, 1000)

def random_bits_after_another_thread():
    thread = threading.Thread(target=new_id)
    thread.start()
    thread.join()
    return new_id()[-8:]

assert len({in_child(random_bits_after_another_thread) for _ in range(4)}) == 4

async def get_async_transport():
    await apublish("topic", 0, group="parent")
    return connections.get_async_transport()

loop = asyncio.new_event_loop()
transport = connections.get_transport()
async_transport = loop.run_until_complete(get_async_transport())
parent_id = transport.client.client_id()

def count_connections():
    return transport.client.info("stats")["total_connections_received"]

for function in (
    lambda: publish("topic", 1, group="child"),
    lambda: publish("topic", 2, group="child"),
    lambda: asyncio.run(async_transport.publish("child", b"3")),
    lambda: asyncio.run(async_transport.perform(calls.publish.relay(transport.prefix))),
    lambda: transport.perform(calls.publish.relay(transport.prefix)),
    lambda: transport.begin(calls.publish.relay(transport.prefix))(),
    lambda: transport.wait_for_wakeup(0.001),
):
    before = count_connections()
    in_child(function)
    assert count_connections() > before, function

signals.message_published.connect(lambda **kwargs: None, weak=False)
for lock, function in (
    (connections._lock, lambda: asyncio.run(apublish("topic", 4, group="child"))),
    (signals.message_published.lock, lambda: signals.send(signals.message_published, None)),
    (embedded._mutex, embedded.release),
):
    with lock:
        in_child(function)

in_child(connections.close)
assert transport.client.client_id() == parent_id
assert transport.client.llen(transport.prefix + ":q:child") == 4
loop.run_until_complete(connections.aclose())
"""

APPLICATION = """
def application(environ, start_response):
    message_id = publish("topic", 1, group="child")
    start_response("200 OK", [("Content-Length", "32")])
    return [message_id.encode()]
"""


@pytest.mark.long
@pytest.mark.usefixtures("redis_client")
def test_forked_process_gets_its_own_ids_connections_and_locks(server: Server):
    result = subprocess.run(
        [sys.executable, "-c", SETUP % server.url + FORKS],
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result.stderr


def test_embedded_server_starts_when_sys_executable_is_uwsgi(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "uwsgi"))
    try:
        assert embedded.ensure_running(tmp_path / "queue").is_socket()
    finally:
        embedded.release(tmp_path / "queue")


@pytest.mark.long
def test_uwsgi_workers_store_every_message(
    server: Server, redis_client: redis.Redis, tmp_path: Path
):
    def request(_: int) -> bytes:
        with closing(HTTPConnection(*address, timeout=DEADLINE_SECONDS)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read()

    wsgi_file = tmp_path / "wsgi.py"
    wsgi_file.write_text(SETUP % server.url + APPLICATION)
    command = [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", f"--wsgi-file={wsgi_file}"]
    command += ["--master", "--processes=4", "--die-on-term", "--need-app", "--no-orphans"]
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        address = listener.getsockname()
        uwsgi = subprocess.Popen(
            [*command, f"--http-socket=fd://{listener.fileno()}"],
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    guardian.watch(uwsgi.pid)
    try:
        with ThreadPoolExecutor(8) as threads:
            ids = list(threads.map(request, range(100)))
    finally:
        os.killpg(uwsgi.pid, signal.SIGKILL)
        uwsgi.wait()
        guardian.unwatch(uwsgi.pid)

    [key] = redis_client.keys("*:q:child")
    assert sorted(element[:32] for element in redis_client.lrange(key, 0, -1)) == sorted(ids)
    assert len({message_id[12:] for message_id in ids}) == len(ids)
