"""Fixtures for the tests of database connections."""

from tests.outbox.conftest import configure  # noqa: F401 - a fixture
from tests.worker.conftest import harness  # noqa: F401 - a fixture
