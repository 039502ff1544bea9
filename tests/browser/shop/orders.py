"""The steps of an order."""

from __future__ import annotations

from django.contrib.auth.models import User

from groupqueue.tasks import task


class SoldOutError(Exception):
    """An expected error."""


@task(group="order-{number}", max_attempts=1, on_error={SoldOutError: "fail"})
def charge(number: int) -> None:
    """Decline the first order, and fail for the others."""
    if number == 1:
        raise SoldOutError("no stock is left")
    User.objects.get(username=f"customer-{number}")


@task(group="order-{number}")
def ship(number: int) -> None:
    """Do nothing."""
