"""The task of the coalescing benchmark."""

from __future__ import annotations

from benchmarks.workloads.models import Note
from groupqueue.tasks import task


@task(coalesce=True)
def reindex(product_id: int) -> None:
    Note.objects.create(number=product_id)
