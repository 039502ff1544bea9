"""Run Django tasks. The modules of this package require the Tasks framework."""

from __future__ import annotations

from groupqueue import registry


def install() -> None:
    """Enable the handlers of tasks to run them, if the project has tasks."""
    if registry.has_variants():
        from groupqueue.worker.tasks import running  # noqa: F401, PLC0415 - optional dependency
