"""How does the site run: Redis, Django's own web server and workers, all on loopback?

`python -m tests.browser.site [SCALE]` runs it by itself, to look at.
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

from tests.servers import available_kinds, free_port, guardian, start_server, wait_until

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
        self._started: list[subprocess.Popen[bytes]] = []

    def run(self, *arguments: str) -> str:
        """Run a Python module of the site to its end; return what it printed."""
        done = subprocess.run(
            [sys.executable, "-m", *arguments],
            env=self._environment,
            cwd=REPOSITORY,
            check=True,
            capture_output=True,
            text=True,
        )
        return done.stdout

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a Django command that goes on until the site is closed."""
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
        self._started.append(process)
        return process

    def serve(self) -> None:
        """Answer requests."""
        self.start("runserver", "--noreload", "--insecure", self.url.removeprefix("http://"))
        wait_until(self._answers, "the site")

    def halted(self) -> int:
        """Return how many groups are halted."""
        found = json.loads(self.run("django", "group_queues", "stats", "--json"))
        return int(found["halted"])

    def mend(self, what: str) -> None:
        """Deploy what ends a trouble."""
        (self.directory / f"{what}-is-mended").touch()

    def close(self) -> None:
        """End all that was started."""
        for process in self._started:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            guardian.unwatch(process.pid)

    def _answers(self) -> bool:
        try:
            with urllib.request.urlopen(f"{self.url}/admin/login/", timeout=5):
                return True
        except OSError:
            return False


@contextlib.contextmanager
def site_in_trouble(directory: Path, scale: float) -> Iterator[Site]:
    """Run a site whose workers have met what `fill` left for them."""
    server = start_server(available_kinds()[0], directory / "redis")
    site = Site(directory, server.url)
    try:
        site.run("tests.browser.seed_data", str(scale))
        site.start("run_group_workers", "--concurrency", "4")
        site.serve()
        wait_until(lambda: site.halted() > 3000 * scale, "workers that have met the trouble")
        yield site
    finally:
        site.close()
        server.kill()


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as directory,
        site_in_trouble(Path(directory), float([*sys.argv, "0.1"][1])) as site,
    ):
        sys.stdout.write(f"{site.url}/admin/ as root or support, the password is the name\n")
        sys.stdout.flush()
        signal.sigwait({signal.SIGINT, signal.SIGTERM})
