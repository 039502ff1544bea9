"""Fixtures for the tests of reports."""

from tests.management.conftest import helper  # noqa: F401 - a fixture
from tests.reports.problem_site import site  # noqa: F401 - a fixture
