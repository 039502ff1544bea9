"""Is the embedded server started once, shared, kept alive, and gone with its last user?"""

from __future__ import annotations

import asyncio
import os
import signal
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from groupqueue.exceptions import ConfigurationError, ServerUnavailable
from groupqueue.transport import embedded
from groupqueue.transport.connections import get_async_transport, get_transport, location
from groupqueue.transport.embedded import daemon
from tests.servers import wait_until
from tests.table_rows import row

USER = """
import sys
from pathlib import Path
from groupqueue.transport.embedded import ensure_running
print(ensure_running(Path(sys.argv[1])), flush=True)
sys.stdin.readline()
"""

PARENT = """
import os, sys
from pathlib import Path
from groupqueue.transport import embedded
embedded.ensure_running(Path(sys.argv[1]))
child = os.fork()
if child == 0:
    embedded.release()
    sys.exit()
os.waitpid(child, 0)
print("a child has left", flush=True)
sys.stdin.readline()
if os.fork() == 0:
    print("a child stays", flush=True)
    sys.stdin.readline()
    sys.exit()
"""

CARELESS_USER = """
import os, sys
from pathlib import Path
from groupqueue.transport.embedded import ensure_running
ensure_running(Path(sys.argv[1]))
os.closerange(3, 256)
print(ensure_running(Path(sys.argv[1])), flush=True)
sys.stdin.readline()
"""


class Process:
    """Another process of the project, told what to do through its pipes."""

    def __init__(self, program: str, directory: Path) -> None:
        self._popen = subprocess.Popen(
            [sys.executable, "-c", program, str(directory)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def answer(self) -> str:
        """Return its next line, which it prints once it is ready."""
        assert self._popen.stdout is not None
        return self._popen.stdout.readline().strip()

    def go_on(self) -> None:
        """Let it do what comes next."""
        assert self._popen.stdin is not None
        self._popen.stdin.write("\n")
        self._popen.stdin.flush()

    def wait(self) -> None:
        """Return when the process itself has ended; its children may live on."""
        self._popen.wait()

    def leave(self) -> None:
        """Let it end in good order."""
        self._popen.communicate("\n")

    def kill(self) -> None:
        """End it without a chance to clean up."""
        self._popen.kill()
        self._popen.communicate()


@pytest.fixture
def directory(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A data directory whose server has ended when the test ends."""
    directory = tmp_path / getattr(request, "param", "server")
    yield directory
    embedded.release()
    if directory.is_dir():
        wait_until_gone(directory)


@pytest.fixture
def start(directory: Path) -> Iterator[Callable[[str], Process]]:
    """Start processes that end with the test."""
    with ExitStack() as stack:

        def start(program: str = USER) -> Process:
            process = Process(program, directory)
            stack.callback(process.kill)
            return process

        yield start


def connect(directory: Path) -> redis.Redis:
    """Return a client of the server of a directory."""
    return redis.Redis(unix_socket_path=str(embedded.socket_path(directory)), retry=None)


def ask(directory: Path, *command: str) -> object:
    """Return the server's answer to one command."""
    with connect(directory) as client:
        return client.execute_command(*command)


def option(directory: Path, name: str) -> str:
    """Return how the server is configured."""
    with connect(directory) as client:
        return client.config_get(name)[name]


def server_pid(directory: Path) -> int:
    """Return the server's pid, which changes with each start."""
    with connect(directory) as client:
        return client.info("server")["process_id"]


def restarted_since(directory: Path, pid: int) -> bool:
    """Return whether another server process answers."""
    try:
        return server_pid(directory) != pid
    except redis.RedisError:
        return False


def keeper_pid(directory: Path) -> int:
    """Return the pid of the process that looks after the server."""
    return int((directory / "keeper.lock").read_text())


def is_in_use(directory: Path) -> bool:
    """Return whether any process holds the server."""
    descriptor = daemon.open_lock(directory / "users.lock")
    try:
        return not daemon.try_lock(descriptor)
    finally:
        os.close(descriptor)


def is_gone(directory: Path) -> bool:
    """Return whether neither server nor keeper is left."""
    answer = daemon.probe(embedded.socket_path(directory))
    return answer is daemon.PingResult.ABSENT and not daemon.is_running(directory)


def wait_until_gone(directory: Path) -> None:
    wait_until(lambda: is_gone(directory), f"the server of {directory} has ended")


def test_processes_that_start_at_once_share_a_server_that_ends_with_the_last_of_them(
    directory, start
):
    first, second = start(), start()
    assert first.answer() == second.answer() == str(embedded.socket_path(directory))
    assert ask(directory, "SET", "kept", "yes") is True
    assert log_of_starts(directory) == 1
    pid = server_pid(directory)

    first.leave()
    assert server_pid(directory) == pid
    second.kill()
    wait_until_gone(directory)

    embedded.ensure_running(directory)
    assert ask(directory, "GET", "kept") == b"yes"


def test_a_user_who_comes_while_the_server_is_leaving_gets_a_new_one(directory):
    for _ in range(3):
        embedded.ensure_running(directory)
        assert ask(directory, "PING") is True
        embedded.release()


def test_a_killed_server_comes_back_with_its_data_when_it_is_asked_for(directory):
    embedded.ensure_running(directory)
    ask(directory, "SET", "kept", "yes")

    for _ in range(2):
        os.kill(server_pid(directory), signal.SIGKILL)
        embedded.ensure_running(directory)

    assert ask(directory, "GET", "kept") == b"yes"


def test_a_server_whose_keeper_was_killed_gets_a_keeper_again(directory):
    embedded.ensure_running(directory)
    ask(directory, "SET", "kept", "yes")
    os.kill(keeper_pid(directory), signal.SIGKILL)
    wait_until(lambda: not daemon.is_running(directory), "the keeper has ended")

    embedded.ensure_running(directory)

    assert daemon.is_running(directory)
    assert ask(directory, "GET", "kept") == b"yes"


def test_a_terminated_keeper_takes_its_server_along_and_a_removed_directory_is_made_anew(
    directory,
):
    embedded.ensure_running(directory)

    os.kill(keeper_pid(directory), signal.SIGTERM)
    wait_until_gone(directory)
    directory.rename(directory.with_name("moved"))
    embedded.ensure_running(directory)

    assert ask(directory, "DBSIZE") == 0


def test_a_forked_child_is_a_user_of_its_own(directory, start):
    parent = start(PARENT)

    assert parent.answer() == "a child has left"
    assert is_in_use(directory)
    parent.go_on()
    assert parent.answer() == "a child stays"
    parent.wait()
    assert is_in_use(directory)
    assert ask(directory, "PING") is True

    parent.leave()  # Its child reads the same pipe.
    wait_until_gone(directory)


def test_a_process_that_has_closed_all_its_files_takes_hold_again(directory, start):
    user = start(CARELESS_USER)

    assert user.answer() == str(embedded.socket_path(directory))

    assert is_in_use(directory)


def test_a_server_that_runs_is_not_started_again_even_if_it_hangs(directory):
    path = embedded.ensure_running(directory)
    pid = server_pid(directory)

    assert embedded.ensure_running(directory) == path
    os.kill(pid, signal.SIGSTOP)
    try:
        assert embedded.ensure_running(directory) == path
    finally:
        os.kill(pid, signal.SIGCONT)
    assert server_pid(directory) == pid


def test_a_lock_that_another_process_keeps_is_named(directory, monkeypatch):
    monkeypatch.setattr(embedded, "LOCK_TIMEOUT_SECONDS", 0.1)
    directory.mkdir(mode=0o700)
    for name in ("users.lock", "start.lock"):
        descriptor = daemon.open_lock(directory / name)
        assert daemon.try_lock(descriptor)
        try:
            with pytest.raises(ServerUnavailable, match=name):
                embedded.ensure_running(directory)
        finally:
            os.close(descriptor)


@pytest.mark.parametrize("directory", ["server", "d" * 100], ids=["short", "deep"], indirect=True)
def test_a_removed_socket_comes_back_with_the_data(directory):
    path = embedded.ensure_running(directory)
    ask(directory, "SET", "kept", "yes")

    path.unlink()
    embedded.ensure_running(directory)

    assert ask(directory, "GET", "kept") == b"yes"
    assert daemon.is_running(directory)


def test_a_server_whose_directory_was_removed_makes_way_for_the_next_one(directory):
    path = embedded.ensure_running(directory)
    pid = server_pid(directory)
    directory.rename(directory.with_name("moved"))

    embedded.ensure_running(directory)

    wait_until(lambda: not is_alive(pid), "the end of the server without a directory")
    assert path.exists()
    assert ask(directory, "PING") is True
    assert log_of_starts(directory) == 1


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is no zombie."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def log_of_starts(directory: Path) -> int:
    """Return how often a server of the directory has come up."""
    return (directory / "valkey.log").read_text().count("Ready to accept connections")


def end_everything(directory: Path) -> None:
    """Kill the server and its keeper, which would start another one."""
    os.kill(keeper_pid(directory), signal.SIGKILL)
    os.kill(server_pid(directory), signal.SIGKILL)
    wait_until_gone(directory)


def test_a_transport_brings_back_a_server_that_was_killed_together_with_its_keeper(
    directory, settings
):
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"embedded://{directory}"}}
    transport = get_transport()
    transport.publish("group", b"1")
    end_everything(directory)

    transport.publish("group", b"2")

    assert ask(directory, "LLEN", "gq:{default:0}:q:group") == 2


async def test_an_async_transport_brings_it_back_too(directory, settings):
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"embedded://{directory}"}}
    transport = get_async_transport()
    await transport.publish("group", b"1")
    await asyncio.to_thread(end_everything, directory)

    await transport.publish("group", b"2")
    await transport.close()

    assert ask(directory, "LLEN", "gq:{default:0}:q:group") == 2


def test_no_server_is_started_before_the_first_call(directory, settings):
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"embedded://{directory}"}}

    get_transport()

    assert location("default") == f"unix://{embedded.socket_path(directory)}?db=0"
    assert not directory.exists()


def test_directory_and_socket_are_made_private(directory):
    directory.mkdir(mode=0o755)

    path = embedded.ensure_running(directory)

    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    assert option(directory, "port") == "0"
    for file in directory.rglob("*"):
        assert stat.S_IMODE(file.stat().st_mode) & 0o077 == 0, file


def test_a_directory_of_other_things_is_refused(directory):
    directory.mkdir(mode=0o755)
    (directory / "manage.py").touch()

    with pytest.raises(ServerUnavailable, match="holds other files"):
        embedded.ensure_running(directory)

    assert stat.S_IMODE(directory.stat().st_mode) == 0o755


async def test_a_publish_to_a_server_that_cannot_start_stores_nothing_and_says_so(
    directory, settings, monkeypatch
):
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"embedded://{directory}"}}
    directory.mkdir(mode=0o755)
    (directory / "manage.py").touch()

    with pytest.raises(ServerUnavailable, match=r"holds other files.*; nothing was stored$"):
        get_transport().publish("group", b"1")
    with pytest.raises(ServerUnavailable, match=r"holds other files.*; nothing was stored$"):
        await get_async_transport().publish("group", b"1")

    monkeypatch.setattr(tempfile, "tempdir", f"/tmp/{'t' * 100}")
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"embedded://{directory}/{'d' * 100}"}}
    with pytest.raises(ServerUnavailable, match=r"too long for a socket.*; nothing was stored$"):
        get_transport().publish("group", b"1")
    monkeypatch.undo()  # The teardown of `directory` may need the temporary directory.


def test_the_server_keeps_every_write_evicts_nothing_and_cuts_its_log(directory):
    directory.mkdir(mode=0o700)
    with (directory / "valkey.log").open("wb") as log:
        log.truncate(daemon.MAX_LOG_BYTES + 1)

    embedded.ensure_running(directory)

    assert option(directory, "appendonly") == "yes"
    assert option(directory, "appendfsync") == "everysec"
    assert option(directory, "maxmemory-policy") == "noeviction"
    assert (directory / "valkey.log").stat().st_size < daemon.MAX_LOG_BYTES


def test_a_path_too_long_for_a_socket_gets_a_short_private_one(tmp_path, directory):
    deep = tmp_path / ("d" * 60) / ("e" * 60)
    try:
        path = embedded.ensure_running(deep)

        assert path.is_relative_to(tempfile.gettempdir())
        assert len(os.fsencode(path)) <= embedded.MAX_SOCKET_PATH_BYTES
        assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
        assert ask(deep, "PING") is True
        assert (deep / "appendonlydir").is_dir()
    finally:
        embedded.release()
        wait_until_gone(deep)
    assert not path.parent.exists()


def test_a_socket_directory_that_is_a_link_or_open_to_others_is_refused(tmp_path):
    deep = tmp_path / ("d" * 60) / ("e" * 60)
    planted = embedded.socket_path(deep).parent
    planted.mkdir(mode=0o700)
    planted.chmod(0o777)
    try:
        with pytest.raises(ServerUnavailable, match=str(planted)):
            embedded.ensure_running(deep)
    finally:
        planted.rmdir()
    planted.symlink_to(tmp_path)
    try:
        with pytest.raises(ServerUnavailable, match=str(planted)):
            embedded.ensure_running(deep)
    finally:
        planted.unlink()


def test_a_machine_without_a_server_is_told_the_way_out(directory, monkeypatch):
    for module, name, value, told in [
        (
            embedded.importlib.util,
            "find_spec",
            lambda _name: None,
            r"install 'groupqueue\[embedded\]'",
        ),
        (embedded.platform, "machine", lambda: "vax", "vax"),
        (embedded.sys, "platform", "win32", "redis://"),
    ]:
        with monkeypatch.context() as patched:
            patched.setattr(module, name, value)
            with row(name), pytest.raises(ServerUnavailable, match=told):
                embedded.ensure_running(directory)


def test_a_server_that_cannot_start_says_why(directory):
    directory.mkdir(mode=0o700)
    (directory / "appendonlydir").write_text("in the way")

    with pytest.raises(ServerUnavailable, match="appendonlydir"):
        embedded.ensure_running(directory)


def test_a_url_names_its_directory():
    for url, directory in [
        ("embedded:///var/lib/queue", Path("/var/lib/queue")),
        ("embedded://data/queue", Path("data/queue")),
        ("embedded://Mixed Case/100%/#1", Path("Mixed Case/100%/#1")),
        ("embedded://~/queue", Path.home() / "queue"),
    ]:
        assert embedded.parse_embedded_url(url) == directory


def test_another_url_is_refused_by_name():
    for url in ["embedded://", "redis://localhost", "embedded:/x", "", "embedded://a\0b"]:
        with row(url):
            with pytest.raises(ConfigurationError) as refusal:
                embedded.parse_embedded_url(url)

            assert repr(url) in str(refusal.value)
