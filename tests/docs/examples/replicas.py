"""Detect the queries that a project's router could send to a lagging replica."""

from django.test import override_settings


class Router:
    def db_for_read(self, model, **hints):
        raise AssertionError(f"{model.__name__} would be read from a replica")


def forbid_replica_reads():
    return override_settings(DATABASE_ROUTERS=[Router()])
