"""The worker settings, with django-tenants."""

from tests.worker.settings import *  # noqa: F403

SHARED_APPS = [
    "django_tenants",
    "django.contrib.contenttypes",
    "groupqueue",
    "groupqueue.outbox",
    "tests.worker.tenants",
]
TENANT_APPS = ["django.contrib.contenttypes"]
INSTALLED_APPS = SHARED_APPS
TENANT_MODEL = "tenants.Firm"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
