"""Follow the advice on timeouts, mail, schedules and running calls, on the queue `mail`."""

from __future__ import annotations

import re

import django
import pytest
import redis

from support.servers import Server
from tests.docs.celery_guide import GUIDE
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

BURST = "django-admin run_group_workers mail --burst --processes=1"
SETTINGS = """# mysite/settings.py, at the end
GROUPQUEUE["mail"] = {**GROUPQUEUE["default"]}
TASKS["default"]["OPTIONS"]["TASK_OPTIONS"] = {"*": {"queue_name": "mail"}}
"""
HANGING_MAIL = """# shop/tasks.py
import threading
from groupqueue.tasks import task

def send_mail(*arguments):
    with open("starts", "a") as file:
        file.write("x")
    threading.Event().wait()
"""
SEND_MAILS = """
from django.core import mail
from django.utils.translation import gettext_lazy as _
from groupqueue.testing import run_until_empty

mail.outbox = []
rich = mail.EmailMultiAlternatives(
    _("Hello"), _("Text"), _("Shop <a@example.com>"), [_("b@example.com")], cc=[_("c@example.com")],
    bcc=[_("d@example.com")], reply_to=[_("e@example.com")], headers={"X-Order": _("17")},
)
rich.attach_alternative(_("<p>Text</p>"), "text/html")
html = mail.EmailMessage("HTML", "<p>Text</p>", to=["b@example.com"])
html.content_subtype = "html"
invoice = mail.EmailMessage("Invoice", "Text", to=["b@example.com"])
invoice.attach("invoice.pdf", bytes(range(256)))

assert [message.send() for message in (rich, html, invoice)] == [1, 1, 1]
assert [message.subject for message in mail.outbox] == ["Invoice"]
assert run_until_empty("mail").processed == 2
assert len(mail.outbox) == 3
sent = {message.subject: message for message in mail.outbox}
assert sent["HTML"].content_subtype == "html"
for name in ("body", "from_email", "to", "cc", "bcc", "reply_to", "extra_headers", "alternatives"):
    assert getattr(sent["Hello"], name) == getattr(rich, name), name
"""
SCHEDULED_TASK = """# shop/tasks.py
from groupqueue.tasks import task

@task(every="1d", overlap="skip", {option})
def refresh(): ...
"""
CLAIM_BOTH = """
from groupqueue.transport.connections import get_transport
from shop.tasks import refresh
from django.core.management import call_command

assert get_transport("mail").claim("first", 600)
refresh.enqueue()
call_command("group_queues", "relay", "--queue=mail")
print(bool(get_transport("mail").claim("second", 600)))
"""
INSPECTING_TASK = """# shop/tasks.py
from groupqueue import get_queue
from groupqueue.tasks import task
from support.servers import wait_until

@task(group="video")
def encode():
    [call] = wait_until(lambda: {expression}, "a heartbeat")
    print("active:", call.name, call.group, call.since)
"""


@pytest.fixture
def shop(project: Project, default_client: redis.Redis, default_server: Server) -> Project:
    project.create_from_manual()
    project.environment["REDIS_URL"] = default_server.url
    project.write(Block("python", SETTINGS))
    project.run("django-admin migrate")
    return project


@pytest.mark.parametrize(
    ("options", "starts"),
    [("", 1), ("max_attempts=1", 3), pytest.param("retry_for='3d'", 3, marks=pytest.mark.extended)],
)
def test_only_on_error_makes_a_timeout_final(shop: Project, options: str, starts: int) -> None:
    [example] = blocks(section(DOCS / "how-to/retries.md", "Timeouts"), "python")
    source = example.text.replace("timeout=30", "timeout=1")
    if options:
        source = re.sub(r"max_attempts=1, on_error=.*\}", options, source)
    shop.write(Block("python", HANGING_MAIL), Block("python", source))
    shop.shell("from shop.tasks import send_offer; send_offer.enqueue('a@example.com')")
    count_dead = "from groupqueue import get_queue; print(get_queue('mail').dead_letters().total)"

    while not int(shop.shell(count_dead)):  # A burst may end before a retry is due.
        shop.run(BURST)

    assert (shop.directory / "starts").read_text() == "x" * starts


def test_email_backend_enqueues_whole_mails(shop: Project) -> None:
    [example] = blocks(section(GUIDE, "django-celery-email"), "python")
    settings = '# mysite/settings.py, at the end\nEMAIL_BACKEND = "shop.mail.TaskEmailBackend"\n'
    if django.VERSION >= (6, 1):
        settings += "del MAILERS\n"
    shop.write(Block("python", example.text.replace("smtp", "locmem")), Block("python", settings))

    shop.shell(SEND_MAILS)


@pytest.mark.parametrize(
    ("option", "overlaps"),
    [("", True), ("concurrency=1", False), ("group='feed'", False), ("coalesce=True", False)],
)
def test_enqueued_call_beside_a_scheduled_run(
    shop: Project, option: str, *, overlaps: bool
) -> None:
    shop.write(Block("python", SCHEDULED_TASK.format(option=option)))
    shop.run("django-admin group_queues schedule --run shop.tasks.refresh --queue mail")

    assert shop.shell(CLAIM_BOTH).split()[-1] == str(overlaps)


def test_running_calls_are_listed(shop: Project) -> None:
    [expression] = re.findall(r"`(\[call for .+?)`", GUIDE.read_text())
    shop.write(Block("python", INSPECTING_TASK.format(expression=expression)))
    shop.shell("from shop.tasks import encode; encode.enqueue()")

    assert "active: shop.tasks.encode video" in shop.run(BURST)
