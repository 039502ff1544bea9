"""Migrations for the demo."""
