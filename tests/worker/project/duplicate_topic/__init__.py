"""An app that registers a duplicate handler for a topic."""
