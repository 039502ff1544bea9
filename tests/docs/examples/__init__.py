"""Tests that run inside a project made from the manual's examples."""
