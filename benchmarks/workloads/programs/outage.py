"""The site and the workers of the outage benchmark, for any of its queues."""

from __future__ import annotations

import random
import sys
import time

import django
from django.core.management import call_command


def main(role: str, count: str = "0") -> None:
    django.setup()
    from benchmarks.workloads import outage_tasks  # noqa: PLC0415 - needs the settings

    if role == "migrate":
        call_command("migrate", run_syncdb=True, verbosity=0)
    elif role == "work":
        outage_tasks.work()
    elif role == "order":
        for number in range(int(count)):
            outage_tasks.send_charge(number=number)
    else:
        generator = random.Random(0)  # noqa: S311
        for number in range(int(count)):
            time.sleep(generator.uniform(0.5, 1.5))  # Not in step with the timeouts.
            outage_tasks.record("enqueued", number)
            outage_tasks.send_mail(number=number)


if __name__ == "__main__":
    main(*sys.argv[1:])
