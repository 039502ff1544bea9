"""Try a wheel as a new user would, with nothing from the repository."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

from scripts.release import ReleaseError

TIMEOUT_SECONDS = 600
EXPECTED_OUTPUT = ["charging 250 for order 17", "order-17 shipped by DHL"]


def check_files(wheel: Path, source: Path) -> None:
    """Check that the wheel has the package's scripts, templates and other files, and no more."""
    paths = (path for path in (source / "groupqueue").rglob("*") if path.is_file())
    expected = {path.relative_to(source).as_posix() for path in paths if path.suffix != ".po"}
    with zipfile.ZipFile(wheel) as archive:
        found = {name for name in archive.namelist() if ".dist-info/" not in name}
    if found != expected:
        raise ReleaseError(f"The wheel and groupqueue/ differ in {sorted(found ^ expected)}.")


def run_readme(readme: str, wheel: Path, folder: Path) -> None:
    """Follow the README in a new environment, and check what its worker prints."""
    project = folder / "mysite"
    project.mkdir(parents=True)
    subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
    excluded = ("DJANGO_", "PYTHON", "REDIS_URL")
    environment = {name: text for name, text in os.environ.items() if not name.startswith(excluded)}

    def run(*arguments: str) -> str:
        result = subprocess.run(
            [folder / "venv/bin/python", *arguments],
            cwd=project,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        if result.returncode:
            raise ReleaseError(f"python {shlex.join(arguments)} failed:\n{result.stdout}")
        return result.stdout

    steps = readme.partition("\n## Getting started\n")[2].partition("\n## ")[0]
    commands = [shlex.split(line) for line in "".join(get_blocks(steps, "sh")).splitlines()]
    install, startapp, migrate, worker = commands
    run("-m", *install[:-1], install[-1].replace("groupqueue", str(wheel), 1))
    run("-m", "django", "startproject", "mysite", ".")
    run(*startapp[1:])
    calls = ""
    for block in get_blocks(readme, "python"):
        if name := re.match(r"# ([\w/]+\.py)", block):
            with (project / name[1]).open("a", encoding="utf-8") as file:
                file.write(block)
        else:
            calls += block
    run("manage.py", "check", "--fail-level=WARNING")
    run(*migrate[1:])
    run("manage.py", "shell", "--command", calls)
    output = run(*worker[1:], "--burst")
    if [line for line in output.splitlines() if line in EXPECTED_OUTPUT] != EXPECTED_OUTPUT:
        raise ReleaseError(f"The worker should have printed {EXPECTED_OUTPUT}, but:\n{output}")


def get_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
