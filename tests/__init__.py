"""The test suite. Most tests run against real Redis or Valkey servers."""
