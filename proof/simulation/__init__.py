"""Run the durable protocol's real code under a seeded scheduler, on real servers.

A *plan* (`steps.py`) lists what happens in one run: enqueues, operator actions and faults. A run
takes place in a *world* (`world.py`), whose *actors* are the threads of its simulated processes.
Only one actor runs at a time, and time is virtual, so a plan always gives the same trace. The
`seams` package connects the product to the world. `auditor.py` checks the stores between the steps,
and `checker.py` judges the recorded history.

See docs/internals/verification.md.
"""
