"""Tests that `--reload` doesn't mistake a module that was left unimported for a new one."""

from __future__ import annotations

from pathlib import Path

from tests.docs.project import Project
from tests.markdown import Block

SETTINGS = """# mysite/settings.py, at the end
INSTALLED_APPS += ["django.contrib.staticfiles"]  # It has a `handlers` module.
"""
CHECK = """
from groupqueue.registry import discover
from groupqueue.worker.services.code_watcher import CodeWatcher

assert [failure.module for failure in discover()] == ["shop.tasks"]
CodeWatcher(print).check()
"""


def test_skipped_and_failed_modules_cause_no_reload(tmp_path: Path) -> None:
    project = Project(tmp_path)
    project.create()
    (tmp_path / "shop/handlers").mkdir()
    (tmp_path / "shop/tasks.py").write_text("import another_task_queue")
    project.write(Block("python", SETTINGS))

    assert project.shell(CHECK) == ""
