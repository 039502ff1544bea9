"""Combine the features under faults, and check their effects in the database."""
