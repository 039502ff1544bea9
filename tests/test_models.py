"""Tests for the unmanaged model that defines the admin permissions."""

from __future__ import annotations

import io

import pytest
from django.contrib.auth.models import Permission
from django.core.management import call_command
from django.db import connection

from groupqueue.models import GroupQueue

pytestmark = pytest.mark.django_db


def test_migrate_creates_permissions() -> None:
    permissions = Permission.objects.filter(content_type__app_label="groupqueue")

    assert set(permissions.values_list("codename", flat=True)) == {
        "view_groupqueue",
        "manage_groupqueue",
        "see_payloads",
        "edit_payloads",
        "act_on_groups",
        "act_in_bulk",
    }


def test_model_has_no_table() -> None:
    assert GroupQueue._meta.db_table not in connection.introspection.table_names()


def test_no_missing_migrations() -> None:
    output = io.StringIO()

    call_command("makemigrations", check=True, dry_run=True, stdout=output)

    assert output.getvalue() == "No changes detected\n"


def test_dumpdata_skips_the_model() -> None:
    for options in [{}, {"use_base_manager": True}]:
        output = io.StringIO()

        call_command("dumpdata", "groupqueue", stdout=output, **options)

        assert output.getvalue().strip() == "[]"


def test_group_queue_model_has_an_empty_queryset() -> None:
    assert list(GroupQueue.objects.all()) == []
    assert GroupQueue.objects.count() == 0
    assert str(GroupQueue(name="billing")) == "billing"
