"""Tasks that show results, progress, schedules, a concurrency limit and coalescing."""

from __future__ import annotations

import random
import time

from django.db import transaction

from groupqueue.tasks import report_progress, task

PASSENGERS = 180
NAMES = ("grace", "alan", "edsger", "barbara", "donald", "frances", "niklaus")
FULL_MAILBOX = "ada@example.com"
GATES = ("A4", "B12", "C7")


@task(every="1m")
def announce_delay() -> dict[str, int]:
    """Enqueue a flood of emails, and many equal requests to refresh the departure boards."""
    flight = random.randint(100, 999)  # noqa: S311 - not used for security
    with transaction.atomic():
        send_email.enqueue(flight, to=FULL_MAILBOX)
        for seat in range(1, PASSENGERS):
            send_email.enqueue(flight, to=f"{NAMES[seat % len(NAMES)]}{seat}@example.com")
        for gate in GATES * 5:
            refresh_board.enqueue(gate)
    return {"flight": flight, "emails": PASSENGERS}


@task(concurrency=2, max_attempts=1, on_exhausted="dead_letter")
def send_email(flight: int, *, to: str) -> dict[str, str]:
    """Simulate sending an email. However many are waiting, they occupy only two threads."""
    time.sleep(0.2)
    if to == FULL_MAILBOX:
        raise ValueError(f"the mailbox of {to} is full")
    return {"subject": f"Flight {flight} is delayed"}


@task(coalesce=True, window=2)
def refresh_board(gate: str) -> str:
    """Simulate redrawing a gate's departure board, once for all waiting calls."""
    time.sleep(0.1)
    return f"Gate {gate} is up to date"


@task(every="15s")
def export_manifest() -> dict[str, int]:
    """Simulate an export that is slow enough for its progress bar to be seen."""
    for done in range(1, PASSENGERS + 1):
        time.sleep(0.06)
        report_progress(done, PASSENGERS, "passengers")
    return {"rows": PASSENGERS}
