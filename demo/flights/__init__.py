"""The demo app, which records each aircraft's flights in order."""
