"""Tests for the demo's progress bar."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest

from demo.flights.progress import Progress


@pytest.mark.parametrize(
    ("is_terminal", "expected"),
    [
        (True, "\r[{0}] 0 of 8 flights\r[{1}] 8 of 8 flights\n"),
        (False, "[{0}] 0 of 8 flights\n[{1}] 8 of 8 flights\n"),
    ],
)
def test_progress_updates_are_throttled_except_for_the_final_one(
    monkeypatch: pytest.MonkeyPatch, *, is_terminal: bool, expected: str
) -> None:
    stderr = io.StringIO()
    monkeypatch.setattr(stderr, "isatty", lambda: is_terminal)
    monkeypatch.setattr("sys.stderr", stderr)
    monkeypatch.setattr("demo.flights.progress.time", SimpleNamespace(monotonic=lambda: 100.0))
    progress = Progress(8)
    progress.show(0)
    progress.show(4)  # Skipped, because no time has passed.
    progress.show(8, is_last=True)
    assert stderr.getvalue() == expected.format(" " * 40, "#" * 40)
