"""Fault-injection tests that check that no message is lost or reordered.

The Lua scripts run unmodified inside a tracing wrapper (`proof.script_tracing`), which records
every call on the server. `proof.checker` replays that history and compares it with the clients'
event logs and the server's final state.
"""
