"""Check on any system that the package uses only what Python has on Windows."""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from groupqueue import checks
from groupqueue.common.system import system
from groupqueue.transport import connections
from tests.markdown import ROOT

PACKAGE = ROOT / "groupqueue"
UNIX_IMPORT = re.compile(
    r"(?:import|from) (curses|fcntl|grp|posix|pty|pwd|readline|resource|syslog|termios|tty)\b"
)
UNIX_NAME = re.compile(
    r"os\.(?:fork|gete?[ug]id|getpg\w+|[gs]etsid|killpg|pread|pwrite|tc[gs]etpgrp|ttyname|uname"
    r"|wait|waitid|register_at_fork|set_blocking)"
    r"|signal\.(?:SIG(?!BREAK|INT|TERM|_DFL|_IGN)\w+|alarm|pthread_\w+|setitimer)"
    r"|select\.(?:e?poll|kqueue)|socket\.AF_UNIX|faulthandler\.register|time\.(?:clock_\w+|tzset)"
)
UNIX_FILES = {"common/system/posix.py", "transport/embedded/daemon.py"}
"""Files that Windows never imports."""
GUARDED_NAMES = {
    "common/fork_safety.py": {"os.register_at_fork"},
    "core/identifiers.py": {"os.register_at_fork"},
    "transport/embedded/__init__.py": {"os.geteuid"},
    "worker/scoreboard.py": {"os.pread"},
    "worker/child.py": {
        "os.register_at_fork",
        "signal.SIGHUP",
        "signal.SIG_UNBLOCK",
        "signal.pthread_sigmask",
    },
}
"""What a file uses in code that Windows never reaches."""


def find_unix_names(source: str) -> set[str]:
    """Return the modules, functions and constants that the source uses and Windows lacks."""
    names = set()
    for line in map(str.strip, source.splitlines()):
        if imported := UNIX_IMPORT.match(line):
            names.add(imported[1])
        elif "`" not in line and not line.startswith("#"):  # Docstrings quote names.
            names.update(UNIX_NAME.findall(line))
    return names


@functools.cache
def read_sources() -> dict[str, str]:
    paths = PACKAGE.rglob("*.py")
    return {path.relative_to(PACKAGE).as_posix(): path.read_text("utf-8") for path in paths}


def test_only_unix_files_use_what_windows_lacks():
    found = {
        name: find_unix_names(source)
        for name, source in read_sources().items()
        if name not in UNIX_FILES
    }

    assert {name: used for name, used in found.items() if used} == GUARDED_NAMES


def test_unix_files_are_only_imported_conditionally():
    importers = set()
    for name, source in read_sources().items():
        for file in map(Path, UNIX_FILES):
            if file.stem not in source:
                continue
            package = ".".join(file.parent.parts)
            pattern = rf"^( *)(?:from|import) groupqueue\.{package}\b.*\b{file.stem}\b"
            for indent in re.findall(pattern, source, re.MULTILINE):
                assert indent, f"{name} imports {file} on Windows"
                importers.add(name)

    assert importers == {"common/system/__init__.py", "transport/embedded/__init__.py"}


def test_only_the_system_package_checks_the_platform():
    checking = {
        name
        for name, source in read_sources().items()
        if ("sys.platform" in source or "os.name" in source)
        and not name.startswith("common/system/")
    }

    assert checking == {"worker/child.py"}  # It starts before it can import the package.


def test_only_tests_can_use_embedded_on_a_system_without_a_server(
    settings: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    monkeypatch.setattr(system, "HAS_EMBEDDED_SERVER", False)
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"embedded://{tmp_path}/data"}}

    [warning] = checks.check_connections()

    assert warning.id == "groupqueue.W018"
    assert not warning.is_serious()
    assert "REDIS_URL" in warning.hint
    assert "in-memory" in connections.location("default")
    with pytest.raises(CommandError, match="REDIS_URL"):
        call_command("run_group_workers", "--burst")
