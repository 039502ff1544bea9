"""The tasks whose memory in Redis is measured."""

from __future__ import annotations

from django.db import DataError

from groupqueue.tasks import task

# With the frames, this makes a traceback as long as that of a failed INSERT. The length of a real
# one depends on where Django is installed.
ERROR_CHARACTERS = 4500


@task()
def fail() -> None:
    raise DataError("x" * ERROR_CHARACTERS)


@task(group="account:{account}")
def store(account: int, text: str) -> None:
    pass


@task()
def succeed(number: int) -> None:
    pass
