"""Relay the queue named in the first argument, like a worker that handles nothing, until killed."""

from __future__ import annotations

import sys
import time

import django


def main() -> None:
    django.setup()
    from groupqueue.outbox.relay import TableRelay  # noqa: PLC0415 - requires django.setup()

    table = TableRelay(sys.argv[1], "default", "benchmark")
    while True:
        if not table.poll():
            time.sleep(0.1)


if __name__ == "__main__":
    main()
