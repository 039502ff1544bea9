"""The `publish` subcommand."""
