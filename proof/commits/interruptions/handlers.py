"""Handlers whose statements and subprocesses write until they're ended, and receivers that fail."""

from __future__ import annotations

import itertools
import os
import subprocess
import time
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection
from django.dispatch import receiver

from groupqueue import Delivery, Reject, handler, signals
from proof.commits import defects
from proof.commits.evidence import CRASH_LIMIT
from proof.commits.state import CONFIG, DRAINING, is_first_time, record

SCHEMA = """
CREATE TABLE writes (name text, token bigint, at float8);
CREATE TABLE incidents (name text);
"""
WRITES = Path(CONFIG.folder) / "writes"
"""A directory with a file of timestamps for each subprocess, named "group.token"."""
BREAKING = "breaking"
"""The family of the groups whose receiver destroys its own database connection."""
ENDLESS_WORK = ("statement", "subprocess", "hang")
"""What a message can do on its first delivery until it is interrupted."""
RECEIVER_FAILURE_INTERVAL = 7

# Both loops write every 50 ms for about a minute.
STATEMENT = """
DO $$ BEGIN FOR step IN 1..1200 LOOP
    INSERT INTO writes VALUES ('{group}', {token}, extract(epoch FROM clock_timestamp()));
    COMMIT;
    PERFORM pg_sleep(0.05);
END LOOP; END $$
"""
SCRIPT = """
(for step in $(seq 1200); do [ -e "$2" ] && break; date +%s.%N >> "$1"; sleep 0.05; done) & wait
"""

_signal_numbers = itertools.count(1)

defects.shorten_grace_period()


def get_flag(stage: str, number: int) -> Path:
    """Return the file that shows that a message or process has reached a stage."""
    return CONFIG.attempts / f"{stage}-{number}"


@handler("unlimited")
@handler("limited", timeout=defects.TIMEOUT_SECONDS)
def handle(delivery: Delivery) -> None:
    payload, group, token = delivery.payload, delivery.group, delivery.fencing_token
    number, work = payload["number"], payload["work"]
    record("start", group=group, token=token, at=time.time())
    get_flag("started", number).touch()
    if work == "crash" and delivery.crashes < CRASH_LIMIT - 1:
        time.sleep(payload["seconds"])  # Let its neighbours start.
        defects.kill_process()
    if work in ENDLESS_WORK and is_first_time(number):
        get_flag("pid", number).write_text(str(os.getpid()))
        _work_until_interrupted(work, group, token)
    time.sleep(payload["seconds"])
    record("finish", number=number, at=time.time())
    get_flag("finished", number).touch()


@handler("async_limited", timeout=defects.TIMEOUT_SECONDS)
async def handle_async(delivery: Delivery) -> None:
    await sync_to_async(handle.function)(delivery)


@handler("halt", on_exhausted="halt")
@handler("dead_letter", on_exhausted="dead_letter")
def reject(_: Delivery) -> None:
    raise Reject("injected")


@receiver(signals.worker_started)
def report_supervisor_ready(**_: object) -> None:
    get_flag("ready", os.getppid()).touch()


@receiver([signals.group_halted, signals.message_dead])
def store_incident(delivery: Delivery, group: str, **_: object) -> None:
    try:
        with connection.cursor() as cursor:
            if group.startswith(BREAKING):
                cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
            cursor.execute("INSERT INTO incidents VALUES (%s)", [group])
    finally:
        get_flag("received", delivery.payload["number"]).touch()


@receiver([signals.message_started, signals.message_succeeded, signals.message_failed])
@receiver([signals.worker_stopping, signals.group_halted, signals.message_dead])
def fail_sometimes(**_: object) -> None:
    if next(_signal_numbers) % RECEIVER_FAILURE_INTERVAL == 0:
        record("receivers.raise")
        raise RuntimeError("injected")


def _work_until_interrupted(work: str, group: str, token: int) -> None:
    if work == "statement":
        with connection.cursor() as cursor:
            cursor.execute(STATEMENT.format(group=group, token=token))
    elif work == "subprocess":  # The writer is a grandchild.
        arguments = (WRITES / f"{group}.{token}", DRAINING)
        subprocess.run(["/bin/sh", "-c", SCRIPT, "sh", *arguments], check=False)
    else:
        time.sleep(defects.HANG_SECONDS)
