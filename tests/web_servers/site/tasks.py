"""The site's task. It doesn't use `once`, which would hide a repeated delivery."""

from django.db import connection

from groupqueue.tasks import task


@task(group="{group}")
def record(group: str, number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effects (name, n) VALUES (%s, %s)", [group, number])
