"""Fixtures for the tests of queries."""

from tests.management.conftest import helper  # noqa: F401 - a fixture
