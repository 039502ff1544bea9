"""The model that django-tenants requires."""

from django.apps import apps

if apps.is_installed("django_tenants"):
    from django_tenants.models import TenantMixin

    class Firm(TenantMixin):
        auto_create_schema = False
