"""Move a reminder as the guide to delays does, with real outages and a worker with four threads."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from support.servers import Server, start_server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SETTINGS = '# mysite/settings.py, at the end\nINSTALLED_APPS += ["bookings"]\n'
RECORD_MAIL = """# bookings/tasks.py, at the end
def send_mail(subject, body, sender, recipients):
    with open("mail", "a") as file:
        file.write(f"{recipients[0]} ")
"""
REQUESTS = """# shop/requests.py
from django.utils import timezone
from bookings.tasks import *

SOON = timezone.now() + timedelta(hours=1)  # Its reminder is already due.
LATER = SOON + timedelta(days=7)

def book():
    for name in ("unchanged", "postponed", "rollback", "back", "deleted", "cleared"):
        save_with_reminder(Booking(email=name, starts_at=SOON))
    save_with_reminder(Booking(email="advanced", starts_at=LATER))

def move(name, starts_at):
    booking = Booking.objects.get(email=name)
    booking.starts_at = starts_at
    save_with_reminder(booking)

def change():
    move("postponed", LATER)
    move("advanced", SOON)
    with transaction.atomic():
        move("rollback", LATER)
        transaction.set_rollback(True)
    original = Booking.objects.get(email="back").starts_at
    move("back", LATER)
    move("back", original)
    Booking.objects.filter(email="deleted").delete()
    Booking.objects.filter(email="cleared").update(reminder_id="")
"""
SKIP_A_WEEK = """
from groupqueue import get_queue
for scheduled in get_queue().scheduled().messages:
    assert get_queue().reschedule(scheduled.id, delay=0)
"""


@pytest.fixture
def own_server(default_server: Server, tmp_path: Path) -> Iterator[Server]:
    server = start_server(default_server.kind, tmp_path / "server")
    yield server
    server.stop()


def send_due_reminders(project: Project) -> list[str]:
    mail = project.directory / "mail"
    mail.write_text("")
    assert " 0 failed" in project.run("django-admin run_group_workers --burst --concurrency 4")
    return sorted(mail.read_text().split())


@pytest.mark.parametrize("fault", ["none", "outage", "flush"])
def test_only_the_current_reminder_is_sent(
    project: Project, own_server: Server, fault: str
) -> None:
    project.create_from_manual()
    project.environment["REDIS_URL"] = own_server.url
    project.write(*blocks(section(DOCS / "how-to/delays.md", "Moving a reminder"), "python"))
    project.write(*(Block("python", text) for text in (SETTINGS, RECORD_MAIL, REQUESTS)))
    (project.directory / "bookings/__init__.py").touch()
    project.run("django-admin migrate --run-syncdb")
    project.shell("from shop.requests import book; book()")

    if fault == "outage":
        own_server.stop()
    project.shell("from shop.requests import change; change()")
    if fault == "outage":
        own_server.start()
    elif fault == "flush":
        with redis.Redis.from_url(own_server.url) as client:
            client.flushall()

    assert send_due_reminders(project) == ["advanced", "back", "rollback", "unchanged"]
    project.shell(SKIP_A_WEEK)
    assert send_due_reminders(project) == ["postponed"]
