"""Create an isolated environment for each peer on first use."""

from __future__ import annotations

import functools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from benchmarks.peers.catalogue import Peer

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / ".venv.peers"
PROGRAMS = Path(__file__).parent / "programs"
INSTALL_SECONDS = 300
PIP_OPTIONS = ("--quiet", "--disable-pip-version-check")
OUR_PACKAGES = ("django", "redis", "hiredis")
# These variables configure the runner's own interpreter, so peers must not inherit them.
EXCLUDED_PREFIXES = ("DJANGO_", "PYTHON", "VIRTUAL_ENV")


class Unavailable(Exception):
    """A peer cannot be installed on this machine."""


class Environment(NamedTuple):
    """The command, environment variables and package versions of a peer's program."""

    command: tuple[str, ...]
    variables: dict[str, str]
    versions: dict[str, str]


def prepare(peer: Peer) -> Environment:
    """Return a peer's environment, creating it if needed. Raise Unavailable on failure."""
    try:
        if peer.language == "ours":
            return _current_environment(peer)
        return _node_environment(peer) if peer.language == "node" else _python_environment(peer)
    except subprocess.CalledProcessError as error:
        *_, last = [str(error), *error.stderr.strip().splitlines()]
        raise Unavailable(f"could not be installed: {last}") from error
    except subprocess.TimeoutExpired as error:
        raise Unavailable(f"could not be installed in {INSTALL_SECONDS} s") from error


def _current_environment(peer: Peer) -> Environment:
    versions = {name: metadata.version(name) for name in OUR_PACKAGES if _is_installed(name)}
    command = (sys.executable, "-m", f"benchmarks.{peer.benchmark}.programs.{peer.program}")
    return Environment(command, dict(os.environ), {"python": _version(sys.executable), **versions})


def _is_installed(name: str) -> bool:
    try:
        return bool(metadata.version(name))
    except metadata.PackageNotFoundError:
        return False


def _python_environment(peer: Peer) -> Environment:
    folder = FOLDER / peer.benchmark / peer.program
    python = str(folder / "bin" / "python")
    if not _is_up_to_date(folder, peer.requirements):
        _log_install(peer, folder)
        interpreter = find_python(peer.python)
        shutil.rmtree(folder, ignore_errors=True)
        _run("sh", str(ROOT / "scripts" / "bootstrap"), interpreter, str(folder))
        _run(python, "-m", "pip", "install", *PIP_OPTIONS, *peer.requirements)
        _record_requirements(folder, peer.requirements)
    packages = json.loads(_run(python, "-m", "pip", "list", "--format=json"))
    versions = {entry["name"].lower(): entry["version"] for entry in packages}
    for name in ("pip", "setuptools"):
        versions.pop(name, None)
    command = (python, "-m", f"benchmarks.{peer.benchmark}.programs.{peer.program}")
    return Environment(command, _variables(), {"python": _version(python), **versions})


def _node_environment(peer: Peer) -> Environment:
    node, npm = shutil.which("node"), shutil.which("npm")
    if not node or not npm:
        raise Unavailable("needs node and npm on the PATH")
    folder = FOLDER / "node" / peer.program
    if not _is_up_to_date(folder, peer.requirements):
        _log_install(peer, folder)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        (folder / "package.json").write_text('{"private": true}\n')
        _run(npm, "install", "--silent", "--save-exact", *peer.requirements, folder=folder)
        _record_requirements(folder, peer.requirements)
    versions = {"node": _run(node, "--version").strip().removeprefix("v")}
    for package in sorted((folder / "node_modules").glob("*/package.json")):
        manifest = json.loads(package.read_text())
        versions[manifest["name"]] = manifest["version"]
    variables = _variables() | {
        "NODE_PATH": str(folder / "node_modules"),
        "NODE_ENV": "production",
    }
    return Environment((node, str(PROGRAMS / f"{peer.program}.cjs")), variables, versions)


def find_python(min_version: tuple[int, int]) -> str:
    """Return an interpreter of at least the given version, preferring the current one."""
    if sys.version_info >= min_version:
        return sys.executable
    for candidate in _other_pythons(min_version):
        try:
            version = _version(candidate)
        except (OSError, subprocess.SubprocessError):
            continue
        if tuple(int(part) for part in version.split(".")[:2]) >= min_version:
            return candidate
    required = ".".join(map(str, min_version))
    raise Unavailable(f"requires Python {required} or newer, which was not found")


def _other_pythons(min_version: tuple[int, int]) -> Iterator[str]:
    major, first = min_version
    for minor in range(first, first + 6):
        if path := shutil.which(f"python{major}.{minor}"):
            yield path
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    yield from map(str, sorted(pyenv.glob(f"versions/{major}.*/bin/python3")))


@functools.cache
def _version(python: str) -> str:
    return _run(python, "-c", "import platform; print(platform.python_version())").strip()


def _variables() -> dict[str, str]:
    return {
        name: value for name, value in os.environ.items() if not name.startswith(EXCLUDED_PREFIXES)
    }


def _is_up_to_date(folder: Path, requirements: tuple[str, ...]) -> bool:
    stamp = folder / "requirements.txt"
    return stamp.exists() and stamp.read_text().split() == list(requirements)


def _record_requirements(folder: Path, requirements: tuple[str, ...]) -> None:
    (folder / "requirements.txt").write_text("\n".join(requirements) + "\n")


def _run(*command: str, folder: Path = ROOT) -> str:
    return subprocess.run(
        command,
        cwd=folder,
        env=_variables(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=INSTALL_SECONDS,
        check=True,
    ).stdout


def _log_install(peer: Peer, folder: Path) -> None:
    print(f"Installing {peer.name} into {folder} ...", file=sys.stderr)
