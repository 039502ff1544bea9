"""Fixtures for the tests of operator actions."""

from tests.management.conftest import helper  # noqa: F401 - a fixture
