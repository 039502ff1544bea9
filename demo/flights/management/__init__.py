"""Management commands for the demo."""
