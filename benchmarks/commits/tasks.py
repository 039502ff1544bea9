"""The Procrastinate version of the handler. Procrastinate discovers this module automatically."""

from __future__ import annotations

from procrastinate.contrib.django import app

from benchmarks.commits.models import Note


@app.task
def write(number: int) -> None:
    Note.objects.create(number=number)
