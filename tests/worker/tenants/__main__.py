"""Create two tenants, handle some messages in this process, and publish more for a worker."""

import django
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction


def main() -> None:
    from django_tenants.utils import schema_context

    from groupqueue import apublish, publish
    from groupqueue.testing import run_until_empty
    from tests.worker.tenants import handlers
    from tests.worker.tenants.models import Firm

    call_command("migrate_schemas", "--shared", "--run-syncdb", verbosity=0)
    Firm.objects.bulk_create([Firm(schema_name=schema) for schema in "ab"])
    with connection.cursor() as cursor:
        for schema in ("public", "a", "b"):
            cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}")
            cursor.execute(f"CREATE TABLE {schema}.notes (text text)")

    def publish_round() -> None:
        queue = handlers.QUEUE
        publish("plain", "stray", group=None, queue=queue, headers={"tenant": "deleted"})
        for schema in "abba":
            with schema_context(schema), transaction.atomic():
                for topic in ("plain", "batch", "once"):
                    publish(topic, f"{schema} {topic}", group=topic, queue=queue)
                for topic in ("abatch", "aonce"):
                    async_to_sync(apublish)(topic, f"{schema} {topic}", group=topic, queue=queue)
                if settings.TASKS:
                    handlers.sync_task.enqueue(f"{schema} task")
                    handlers.async_task.enqueue(f"{schema} atask")

    if settings.TASKS:
        check_concurrency_keys()
    publish_round()
    run_until_empty(handlers.QUEUE, raise_errors=False)
    publish_round()


def check_concurrency_keys() -> None:
    """Check that the documented task has a limit for each tenant."""
    from django_tenants.utils import schema_context

    from groupqueue.testing import capture_published
    from tests.worker.tenants import exports, handlers

    with capture_published() as published:
        for schema in "ab":
            with schema_context(schema):
                exports.export.using(queue_name=handlers.QUEUE).enqueue(7)
    assert [(message.group, message.width) for message in published] == [
        ("groupqueue:concurrency:exports:a", 2),
        ("groupqueue:concurrency:exports:b", 2),
    ]


if __name__ == "__main__":
    django.setup()
    main()
