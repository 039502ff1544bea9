"""Run the repository's scripts with stand-ins for the programs that they call."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def write_program(path: Path, source: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(source)
    path.chmod(0o755)


def run_with_programs(
    folder: Path, *command: str | Path, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a command with `folder` as its home, its working directory and the start of its PATH."""
    environment = {"HOME": str(folder), "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
    environment["PYENV_ROOT"] = str(folder / "pyenv")
    environment |= variables
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
