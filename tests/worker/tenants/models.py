"""The tenant model."""

from django_tenants.models import TenantMixin


class Firm(TenantMixin):
    auto_create_schema = False
