"""A `startproject` site with the admin and one task, for finding out what its processes load."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
TIMEOUT_SECONDS = 120


class Installation(NamedTuple):
    """What a site needs for one queue. `REDIS_URL` is in the environment."""

    settings: str
    tasks: str
    """The source of `shop/tasks.py`, which defines `work()` and `send()`."""


NO_QUEUE = Installation("", "def send(): pass")
GROUPQUEUE = Installation(
    """
INSTALLED_APPS += ["groupqueue", "groupqueue.outbox"]
GROUPQUEUE = {
    "default": {
        "CONNECTION": os.environ["REDIS_URL"],
        "PRESET": "production",
        "BACKGROUND_SEND": True,
    },
}
TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": [], "OPTIONS": {}}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
""",
    """
from groupqueue.tasks import task

@task(group="order-{number}")
def work(number): pass

def send(): work.enqueue(1)
""",
)

URLS = """
from django.db import transaction
from django.http import HttpResponse
import shop.tasks

@transaction.atomic
def send(request):
    shop.tasks.send()
    return HttpResponse()

urlpatterns += [path("send/", send)]
"""
PROBE = '''
import json, os, sys, time

def report():
    """Record the state of this process."""
    seconds, kilobytes = time.process_time(), 0
    if os.path.exists("/proc/self/status"):
        with open("/proc/self/status") as status:
            kilobytes = int(status.read().partition("VmRSS:")[2].split()[0])
    with open("reports", "a") as file:
        print(json.dumps([seconds, kilobytes / 1024, time.time(), [*sys.modules]]), file=file)

def get(path):
    """Make a request as a web server would."""
    from io import BytesIO
    from mysite.wsgi import application

    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": path, "HTTP_HOST": "localhost"}
    environ |= {"wsgi.input": BytesIO(), "wsgi.url_scheme": "http"}
    response = application(environ, lambda *_: None)
    response.close()
    assert response.status_code == 200, response.status_code

def manage(*arguments):
    from django.core.management import execute_from_command_line

    execute_from_command_line(["manage.py", *arguments])
'''
# Only a worker process sends this signal, and its supervisor reports after it has exited.
HANDLERS = """
import probe
from groupqueue.signals import worker_started

worker_started.connect(lambda **_: probe.report(), weak=False)
"""

CHECK = "manage('check'); report()"
WEB = "import mysite.wsgi, mysite.urls; report()"
FIRST_TASK = "get('/send/'); report()"
WORKER = "manage('run_group_workers', '--burst'); report()"


class Report(NamedTuple):
    """The state of a process when it called `report()`."""

    cpu_seconds: float
    megabytes: float
    """The resident memory, or 0 except on Linux."""
    timestamp: float
    modules: list[str]

    @property
    def own_modules(self) -> list[str]:
        """The modules of groupqueue, without the package's name."""
        names = (name.partition(".") for name in self.modules)
        return sorted(rest for package, _, rest in names if package == "groupqueue" and rest)


class StockSite:
    """A site in a folder of its own.

    Args:
        folder: An empty folder.
        installation: The queue that the site uses.
        redis_url: The server of that queue.
        python: The interpreter that has Django and the queue's dependencies.
        checkout: The folder that has the groupqueue package.
    """

    def __init__(
        self,
        folder: Path,
        installation: Installation,
        redis_url: str,
        *,
        python: str = sys.executable,
        checkout: Path = ROOT,
    ) -> None:
        self.folder = folder
        self._python = python
        excluded = ("DJANGO_", "GROUPQUEUE_", "PYTEST_", "PYTHONDONTWRITEBYTECODE")
        self._variables = {
            name: value for name, value in os.environ.items() if not name.startswith(excluded)
        }
        self._variables |= {"PYTHONPATH": str(checkout), "REDIS_URL": redis_url}
        folder.mkdir(exist_ok=True)
        self._execute("-m", "django", "startproject", "mysite", ".")
        self._variables["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
        (folder / "shop").mkdir()
        settings = 'import os\nINSTALLED_APPS += ["shop"]\n' + installation.settings
        self.append(
            {
                "mysite/settings.py": settings,
                "mysite/urls.py": URLS,
                "probe.py": PROBE,
                "shop/__init__.py": "",
                "shop/tasks.py": installation.tasks,
            }
        )
        if installation is GROUPQUEUE:
            self.append({"shop/handlers.py": HANDLERS})

    def append(self, texts: Mapping[str, str]) -> None:
        """Add text to the end of each file."""
        for name, text in texts.items():
            with (self.folder / name).open("a") as file:
                file.write(f"\n{text}\n")

    def migrate(self) -> None:
        self._execute("manage.py", "migrate")

    def run(self, code: str) -> list[Report]:
        """Run code in a new process, with the functions of `PROBE`, and return its reports."""
        reports = self.folder / "reports"
        reports.write_text("")
        self._execute("-c", f"from probe import get, manage, report\n{code}")
        return [Report(*json.loads(line)) for line in reports.read_text().splitlines()]

    def _execute(self, *arguments: str) -> None:
        process = subprocess.run(
            [self._python, *arguments],
            cwd=self.folder,
            env=self._variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        if process.returncode:
            raise RuntimeError(f"exit code {process.returncode}:\n{process.stdout}{process.stderr}")
