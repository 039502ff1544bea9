"""Fault-injection tests that use all features together and verify the database writes."""
