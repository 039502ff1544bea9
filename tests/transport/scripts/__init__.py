"""Behaviour of the Lua scripts on a real server."""
