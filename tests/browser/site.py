"""Run the test site on localhost: Redis, the development server and workers.

To browse it manually, run `python -m tests.browser.site [SCALE]`.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from support.servers import available_kinds, free_port, guardian, start_server, wait_until

REPOSITORY = Path(__file__).parents[2]


class Site:
    """The running site."""

    def __init__(self, directory: Path, redis_url: str) -> None:
        self.directory = directory
        self.url = f"http://127.0.0.1:{free_port()}"
        self._environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.browser.settings",
            "SHOP_DIRECTORY": str(directory),
            "SHOP_REDIS": redis_url,
            "GROUPQUEUE_TEST_RUN": "",
        }
        self._processes: list[subprocess.Popen[bytes]] = []

    def run(self, *arguments: str) -> str:
        """Run a Python module with the site's settings and return its output."""
        result = subprocess.run(
            [sys.executable, "-m", *arguments],
            env=self._environment,
            cwd=REPOSITORY,
            check=True,
            capture_output=True,
            text=True,
        )
        return result.stdout

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a management command that runs until the site is closed."""
        with (self.directory / f"{arguments[0]}.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "django", *arguments],
                env=self._environment,
                cwd=REPOSITORY,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        guardian.watch(process.pid)
        self._processes.append(process)
        return process

    def serve(self) -> None:
        """Start the web server and wait until it responds."""
        self.start("runserver", "--noreload", "--insecure", self.url.removeprefix("http://"))
        wait_until(self._is_responding, "the site")

    def halted(self) -> int:
        """Return how many groups are halted."""
        stats = json.loads(self.run("django", "group_queues", "stats", "--json"))
        return int(stats["halted"])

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
def seeded_site(directory: Path, *seed_command: str) -> Iterator[Site]:
    """Start a site without workers, and seed it by running a module."""
    server = start_server(available_kinds()[0], directory / "redis")
    site = Site(directory, server.url)
    try:
        site.run(*seed_command)
        site.serve()
        yield site
    finally:
        site.close()
        server.kill()


@contextlib.contextmanager
def running_site(directory: Path, scale: float) -> Iterator[Site]:
    """Start and seed a site, and wait for its failing groups to halt."""
    with seeded_site(directory, "tests.browser.seed_data", str(scale)) as site:
        site.start("run_group_workers", "--concurrency", "4")
        wait_until(lambda: site.halted() > 3000 * scale, "the failing groups to halt")
        yield site


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as directory,
        running_site(Path(directory), float([*sys.argv, "0.1"][1])) as site,
    ):
        sys.stdout.write(f"Log in at {site.url}/admin/ as root/root or support/support\n")
        sys.stdout.flush()
        signal.sigwait({signal.SIGINT, signal.SIGTERM})
