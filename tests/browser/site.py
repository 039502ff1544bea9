"""Run the test site on localhost: Redis, the development server and workers.

To browse it manually, run `python -m tests.browser.site [SCALE]`.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from support.servers import ALL, available_kinds, free_port, guardian, start_server, wait_until
from tests.worker.fork_server import WarmProcess, run_python

REPOSITORY = Path(__file__).parents[2]


class Site:
    """The running site."""

    def __init__(self, directory: Path, redis_url: str) -> None:
        self.directory = directory
        self.redis_url = redis_url
        self.is_shared = True
        """Whether several tests use the site, so that none may change its data."""
        self.url = f"http://127.0.0.1:{free_port()}"
        self._environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.browser.settings",
            "SHOP_DIRECTORY": str(directory),
            "SHOP_REDIS": redis_url,
            "GROUPQUEUE_TEST_RUN": "",
        }
        self._processes: list[subprocess.Popen[bytes] | WarmProcess] = []

    def run(self, *arguments: str) -> None:
        """Run a Python module with the site's settings."""
        result = run_python("-m", *arguments, env=self._environment, cwd=REPOSITORY)
        assert result.returncode == 0, result.stderr

    def start(self, *arguments: str) -> None:
        """Start a management command that runs until the site is closed."""
        with (self.directory / f"{arguments[0]}.log").open("ab") as log:
            process = (subprocess.Popen if ALL else WarmProcess)(
                [sys.executable, "-m", "django", *arguments],
                env=self._environment,
                cwd=REPOSITORY,
                stdin=subprocess.DEVNULL,
                stdout=log.fileno(),
                stderr=log.fileno(),
                start_new_session=True,
            )
        guardian.watch(process.pid)
        self._processes.append(process)

    def serve(self) -> None:
        """Start the web server and wait until it responds."""
        self.start("runserver", "--noreload", "--insecure", self.url.removeprefix("http://"))
        wait_until(self._is_responding, "the site")

    def fix(self, bug: str) -> None:
        """Mark a simulated bug as fixed."""
        (self.directory / f"{bug}-is-fixed").touch()

    def close(self) -> None:
        """Kill the site's processes."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            guardian.unwatch(process.pid)

    def _is_responding(self) -> bool:
        try:
            with urllib.request.urlopen(f"{self.url}/admin/login/", timeout=5):
                return True
        except OSError:
            return False


@contextlib.contextmanager
def open_site(directory: Path) -> Iterator[Site]:
    """Start Redis for a site, whose data stays in the directory."""
    server = start_server(available_kinds()[0], directory / "redis")
    site = Site(directory, server.url)
    try:
        yield site
    finally:
        site.close()
        server.kill()


def create_shop(directory: Path, scale: float) -> None:
    """Create the data of a shop with halted groups and dead letters."""
    with open_site(directory) as site:
        site.run("tests.browser.seed_data", str(scale))


@contextlib.contextmanager
def running_shop(directory: Path, scale: float) -> Iterator[Site]:
    """Run a worker and the web server on the data from `create_shop()`."""
    with open_site(directory) as site:
        site.start("run_group_workers", "--concurrency", "4")
        site.serve()
        site.run("tests.browser.seed_data", str(scale), "--wait")
        yield site


if __name__ == "__main__":
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        scale = float([*sys.argv, "0.1"][1])
        create_shop(directory, scale)
        site = stack.enter_context(running_shop(directory, scale))
        sys.stdout.write(f"Log in at {site.url}/admin/ as root/root or support/support\n")
        sys.stdout.flush()
        signal.sigwait({signal.SIGINT, signal.SIGTERM})
