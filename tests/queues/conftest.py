"""Fixtures for the tests of `Queue`."""

from tests.management.conftest import helper  # noqa: F401 - a fixture
