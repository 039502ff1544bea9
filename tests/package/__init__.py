"""Tests for rules that apply to the whole package."""
