"""Static tests for the public type hints. mypy checks these modules; they are never run."""
