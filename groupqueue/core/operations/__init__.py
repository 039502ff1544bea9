"""Operator actions that span several calls or shards."""
