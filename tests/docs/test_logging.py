"""Run a failing task with the manual's LOGGING setting."""

from __future__ import annotations

import re

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks

LOGGING, LOG_FILE, DIRECT_MAIL = blocks((DOCS / "operations/workers.md").read_text(), "python")
SETTINGS = """# mysite/settings.py, at the end
TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}
ADMINS = [("Ada", "ada@example.com")] if __import__("django").VERSION < (6,) else ["a@example.com"]
LOGGING["handlers"]["console"] |= {"stream": "ext://sys.stdout", "formatter": "marked"}
LOGGING["formatters"] = {"marked": {"format": "LOG %(message)s"}}
"""
PRINT_MAIL = """# mysite/settings.py, at the end
LOGGING["handlers"]["mail"]["class"] = "shop.mail.Handler"
"""
MAIL = """# shop/mail.py
from django.utils.log import AdminEmailHandler

class Handler(AdminEmailHandler):
    def send_mail(self, subject, *args, **kwargs):
        print("LOG mail:", subject[:20])
"""
TASKS = """# shop/tasks.py
from groupqueue.tasks import task

@task(max_attempts=1)
def fail():
    raise ValueError
"""
QUEUED_MAIL_SETTINGS = """# mysite/settings.py, at the end
globals().pop("MAILERS", None)
EMAIL_BACKEND = "shop.tasks.QueuedBackend"
"""
QUEUED_MAIL = """# shop/tasks.py, at the end
from django.core.mail.backends import base, smtp

smtp.EmailBackend.send_messages = lambda self, messages: print("sent directly")

class QueuedBackend(base.BaseEmailBackend):
    def send_messages(self, messages):
        fail.enqueue()
"""


def test_failure_is_logged_and_mailed_once(project: Project, default_server: Server) -> None:
    project.create(CONNECTION=default_server.url, PREFIX="logging")
    project.write(LOGGING, LOG_FILE)
    project.write(*(Block("python", text) for text in (SETTINGS, PRINT_MAIL, MAIL, TASKS)))
    project.shell("from shop.tasks import fail; fail.enqueue()")

    output = project.run("django-admin run_group_workers --burst")

    assert (output.count("Traceback (most"), output.count("LOG mail:")) == (1, 1)
    assert "LOG groupqueue: 0 processed, 1 failed" in output
    assert set(re.findall(r"^\w+", output, re.MULTILINE)) == {"LOG", "Traceback", "ValueError"}
    log = (project.directory / "site.log").read_text()
    assert "ValueError" in log  # From the worker process.
    assert "0 processed, 1 failed" in log


def test_refused_mail_does_not_enqueue_another(project: Project, default_server: Server) -> None:
    project.create(CONNECTION=default_server.url, PREFIX="mailing")
    project.write(LOGGING, DIRECT_MAIL, Block("python", SETTINGS))
    project.write(*(Block("python", text) for text in (QUEUED_MAIL_SETTINGS, TASKS, QUEUED_MAIL)))
    project.shell("from django.core.mail import mail_admins; mail_admins('Hello', '')")

    output = project.run("django-admin run_group_workers --burst --max-messages 5")

    assert "0 processed, 1 failed" in output
    assert output.count("sent directly") == 1
