"""Find a database router that keeps the outbox's tables out of a database that needs them."""

from __future__ import annotations

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, router

APP_LABEL = "groupqueue_outbox"
_MANUAL = '"Database routers" in the manual (docs/how-to/outbox.md#database-routers)'


def describe_refusal(using: str) -> tuple[str, str] | None:
    """Return the problem and its fix, or None if `migrate` may create the tables."""
    if not apps.is_installed("groupqueue.outbox"):
        return None
    model = apps.get_model(APP_LABEL, "OutgoingMessage")
    for candidate in router.routers:  # As in Django, the first router with an opinion decides.
        allow_migrate = getattr(candidate, "allow_migrate", None)
        if allow_migrate is None:
            continue
        is_allowed = allow_migrate(using, APP_LABEL, model_name=model._meta.model_name, model=model)
        if is_allowed is None:
            continue
        return None if is_allowed else _describe(candidate, using)
    return None


def get_migration_advice(using: str) -> str:
    """Say how to create the tables in a database that lacks them."""
    if refusal := describe_refusal(using):
        return "There is no outbox, because {}. {}".format(*refusal)
    option = "" if using == DEFAULT_DB_ALIAS else f" --database {using}"
    return f"Run `manage.py migrate{option}`. If that has nothing to apply, see {_MANUAL}."


def _describe(refusing_router: object, using: str) -> tuple[str, str]:
    name = f"{type(refusing_router).__module__}.{type(refusing_router).__qualname__}"
    problem = f"the router {name} keeps `migrate` from creating the outbox in database {using!r}"
    fix = (
        f"Make its allow_migrate() return True for the app {APP_LABEL!r} there, because a message"
        " is only saved with the transactions of the database that has the outbox. If your"
        " transactions use another database, name that one in the queue's OUTBOX setting, in the"
        " DATABASE option of TASKS, in `once`, and in the `using` argument of publish(). If"
        f" `migrate` has already run, see {_MANUAL}."
    )
    return problem, fix
