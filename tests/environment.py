"""Print a one-line summary of the test environment."""

from __future__ import annotations

import importlib.util
import platform
import sys

import django
import redis

from support.servers import KINDS, server_program

MISSING = "missing: "


def main(kind: str) -> None:
    """Print the installed versions, or an error if the requested server is missing."""
    [server_kind] = [candidate for candidate in KINDS if candidate == kind]
    try:
        server_program(server_kind)
    except FileNotFoundError as error:
        sys.stdout.write(f"{MISSING}{error}\n")
        return
    parser = "with" if importlib.util.find_spec("hiredis") else "without"
    sys.stdout.write(
        f"Python {platform.python_version()}, Django {django.__version__},"
        f" redis-py {redis.__version__} {parser} hiredis, on {kind}\n"
    )


if __name__ == "__main__":
    main(sys.argv[1])
