"""A temporary Django project for running the documentation's examples."""

from __future__ import annotations

import os
import re
import shlex
from importlib.util import find_spec
from pathlib import Path

import django

from groupqueue.common import key_prefix_for_tests
from tests.markdown import DOCS, ROOT, Block, blocks
from tests.worker.fork_server import run_python

PROGRAMS = {"python": [], "django-admin": ["-m", "django"]}
TASKS_PACKAGE = "django.tasks" if find_spec("django.tasks") else "django_tasks"

SETTINGS_BLOCK = blocks((DOCS / "production.md").read_text(), "python")[0]
SETTINGS = """
BASE_DIR = __import__("pathlib").Path(__file__).parent.parent
SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["groupqueue", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
if django.VERSION >= (6, 1):
    SETTINGS += (
        'MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}\n'
    )
else:
    SETTINGS += 'EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"\n'


class Project:
    """A directory in which to write example files and run commands."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)
        self.environment.pop("REDIS_URL", None)

    def create(self, **queue_settings: object) -> None:
        """Create minimal settings and an empty `shop` app. Redis defaults to `fake_redis`."""
        for package in ("mysite", "shop"):
            (self.directory / package).mkdir()
            (self.directory / package / "__init__.py").touch()
        queues = {"default": {"CONNECTION": "groupqueue.testing.fake_redis", **queue_settings}}
        (self.directory / "mysite/settings.py").write_text(f"{SETTINGS}GROUPQUEUE = {queues!r}\n")
        self.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"

    def create_from_manual(self) -> None:
        """Like `create`, but with the settings block of docs/production.md."""
        self.create()
        apps = '# mysite/settings.py, at the end\nINSTALLED_APPS = ["shop"]\n'
        self.write(Block("python", apps), SETTINGS_BLOCK)

    def write(self, *blocks: Block) -> None:
        """Write each code block to the file named in the block's first line."""
        for block in blocks:
            assert block.path, f"This example must start with a path comment:\n{block.text}"
            path = self.directory / block.path
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a" if block.is_appended else "w") as file:
                file.write(block.text.replace("from django.tasks", f"from {TASKS_PACKAGE}"))

    def run(self, command: str, *extra_arguments: str, with_stderr: bool = False) -> str:
        """Run a `python` or `django-admin` command and return its output."""
        program, *arguments = shlex.split(command)
        result = run_python(
            *PROGRAMS[program],
            *arguments,
            *extra_arguments,
            cwd=self.directory,
            env=self.environment,
        )
        assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
        return result.stdout + result.stderr if with_stderr else result.stdout

    def shell(self, code: str) -> str:
        """Run code in the Django shell and return its output."""
        return self.run("django-admin shell --settings mysite.settings --verbosity 0 -c", code)

    def run_tests(self) -> int:
        """Run pytest and return the number of tests."""
        self.environment.pop(key_prefix_for_tests.VARIABLE, None)
        # Load plugins by name, so that it doesn't matter whether groupqueue is installed.
        self.environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        output = self.run(
            "python -m pytest -W error --rootdir . -p no:cacheprovider"
            " -p pytest_django.plugin -p groupqueue.pytest_plugin"
        )
        passed = re.search(r"=+ (\d+) passed in ", output)
        assert passed, output
        return int(passed[1])
