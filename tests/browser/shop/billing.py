"""A task with two bugs that raise the same class of exception."""

from __future__ import annotations

from groupqueue.tasks import task


@task(on_exhausted="dead_letter", max_attempts=1)
def export_customer(customer: dict[str, str]) -> list[str]:
    """Fail for a customer that lacks one of the fields."""
    vat_number = customer["vat_number"]
    crm_id = customer["crm_id"]
    return [vat_number, crm_id]
