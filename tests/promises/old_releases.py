"""The code of an earlier release, and the command that starts its worker."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

WORKER = ("django", "run_group_workers", "--processes=1", "--concurrency=2")


ROOT = Path(__file__).parents[2]


@pytest.fixture
def old_code(old_commit: str, tmp_path: Path) -> Path:
    """A directory with the package as it was in the old commit."""
    archive = tmp_path / "old.zip"
    command = ["git", "archive", f"--output={archive}", old_commit, "groupqueue"]
    if not shutil.which("git") or subprocess.run(command, cwd=ROOT, check=False).returncode:
        pytest.skip(f"requires a Git checkout with commit {old_commit}")
    shutil.unpack_archive(archive, tmp_path / "old")
    return tmp_path / "old"
