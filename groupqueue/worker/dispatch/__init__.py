"""Claim messages from shards and pass them to handler threads."""
