from pathlib import Path

import pytest

from tests.docs.project import Project


@pytest.fixture
def project(tmp_path: Path) -> Project:
    """An empty project directory. Call `create()` to add settings and an app."""
    directory = tmp_path / "project"
    directory.mkdir()
    return Project(directory)
