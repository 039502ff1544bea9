"""Test what lets the suite and the make targets run on macOS."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.markdown import ROOT
from tests.tooling.programs import run_with_programs, write_program
from tests.worker.fork_server import run_python

LINUX_FEATURE = re.compile(r'"/proc/|"/dev/shm/|\.prlimit\(|\.tgkill\(|\.SIGRTMIN|\.crash\(\)')
# A stand-in for an interpreter, which creates an environment that names it.
SUPPORTED_PYTHON = """#!/bin/sh
[ "$1 $2" = "-m venv" ] || exit 0
mkdir -p "$3/bin" && ln -s "$0" "$3/bin/python"
"""
OLD_PYTHON = '#!/bin/sh\n[ "$1" = -V ] && echo Python 3.9.6\n'
# Puts each pipe at the other's number, just below the limit.
SWAP_DESCRIPTORS = """
import os, resource
from tests.worker.fork_server import _install_fds

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
for number in (254, 255):
    reader, writer = os.pipe()
    os.write(writer, b"%d" % number)
    os.dup2(reader, number)
_install_fds({254: 255, 255: 254})
print(int(os.read(254, 3)), int(os.read(255, 3)))
"""


def test_tests_that_use_a_linux_feature_are_marked() -> None:
    unmarked = []
    for path in (ROOT / "tests").rglob("test_*.py"):
        source = path.read_text(encoding="utf-8")
        if not LINUX_FEATURE.search(source):
            continue
        lines = source.splitlines()
        for node in ast.parse(source).body:  # A nested function is a part of its test.
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                body = "\n".join(lines[node.lineno : node.end_lineno])
                is_marked = "requires_linux" in "".join(map(ast.unparse, node.decorator_list))
                if LINUX_FEATURE.search(body) and not is_marked:
                    unmarked.append(f"{path.name}::{node.name}")

    assert unmarked == []


def test_fork_server_needs_only_256_file_descriptors() -> None:
    result = run_python("-c", SWAP_DESCRIPTORS, cwd=ROOT)

    assert result.stdout.split() == ["255", "254"], result.stderr


@pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="this isn't a complete checkout")
@pytest.mark.parametrize(("step", "index"), [("quick", 0), ("newest", -1)])
def test_ci_runs_the_quick_tier_with_256_file_descriptors(
    tmp_path: Path, step: str, index: int
) -> None:
    version = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())[index]
    for folder in (".ci", "scripts"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    write_program(tmp_path / "python3", OLD_PYTHON)
    write_program(tmp_path / f"python{version}", SUPPORTED_PYTHON)
    write_program(tmp_path / "make", '#!/bin/sh\necho "$*: 1 passed with $(ulimit -Sn) files"\n')

    result = run_with_programs(tmp_path, "bash", ".ci/run", step)

    command = f"test PYTHON={tmp_path}/python{version} VENV=.venv.{version}"
    assert f"{command}: 1 passed with 256 files" in result.stdout


def test_missing_python_is_installed_once(tmp_path: Path) -> None:
    write_program(tmp_path / "template", SUPPORTED_PYTHON)
    python = tmp_path / ".venv.pythons/3.99/bin/python3"
    install = f'mkdir -p "{python.parent}" && mv template "{python}"'
    write_program(tmp_path / "micromamba", f"#!/bin/sh\n{install}\n")

    for _ in range(2):
        result = run_with_programs(tmp_path, "sh", ROOT / "scripts/python", "3.99")

        assert result.stdout == f"{python}\n", result.stderr


@pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="this isn't a complete checkout")
def test_ci_keeps_the_output_of_failed_steps(tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    shutil.copytree(ROOT / ".ci", checkout / ".ci")
    write_program(tmp_path / "make", '#!/bin/sh\necho "ran $1" >&2\ntest "$1" = lint\n')

    result = run_with_programs(tmp_path, "bash", checkout / ".ci/run", "simulate", "lint")

    assert result.returncode == 1
    logs = {path.name: path.read_text() for path in (checkout / "build/ci").iterdir()}
    assert logs == {"simulate.log": "ran simulate\n"}


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this isn't a Git checkout")
def test_checkout_with_autocrlf_keeps_line_feeds(tmp_path: Path) -> None:
    names = ["Makefile", "scripts/bootstrap"]
    command = ["git", "-c", "core.autocrlf=true", "checkout-index", f"--prefix={tmp_path}/"]

    subprocess.run([*command, *names], cwd=ROOT, check=True)

    assert [name for name in names if b"\r" in (tmp_path / name).read_bytes()] == []


@pytest.mark.parametrize(
    "name", ["python3.14", "pyenv/versions/3.14.1/bin/python3"], ids=["PATH", "pyenv"]
)
def test_bootstrap_finds_a_newer_python(tmp_path: Path, name: str) -> None:
    write_program(tmp_path / "python3", OLD_PYTHON + "exit 1")
    write_program(tmp_path / "python3.14", "#!/bin/sh\nexit 1")  # Like a shim of pyenv.
    write_program(tmp_path / name, SUPPORTED_PYTHON)

    result = run_with_programs(tmp_path, "sh", ROOT / "scripts/bootstrap", "python3", "venv")

    assert result.returncode == 0, result.stderr
    # A Python 3.14 of the machine's may come before pyenv's.
    assert "3.14" in os.readlink(tmp_path / "venv/bin/python")


def test_bootstrap_does_not_replace_a_chosen_python(tmp_path: Path) -> None:
    write_program(tmp_path / "python3.9", OLD_PYTHON + "exit 1")
    write_program(tmp_path / "python3.14", SUPPORTED_PYTHON)

    result = run_with_programs(tmp_path, "sh", ROOT / "scripts/bootstrap", "python3.9", "venv")

    assert result.returncode == 1
    assert "Python 3.9.6" in result.stderr
