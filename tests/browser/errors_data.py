"""Seed a site with tasks that fail because of two different bugs.

Usage: `python -m tests.browser.errors_data`
"""

from __future__ import annotations

import django

django.setup()

from django.contrib.auth.models import User  # noqa: E402 - needs the setup
from django.core.management import call_command  # noqa: E402

from tests.browser.shop.billing import export_customer  # noqa: E402

if __name__ == "__main__":
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_superuser("root", password="root")
    for _ in range(19):
        export_customer.enqueue({"crm_id": "7"})
    export_customer.enqueue({"vat_number": "DE7"})
