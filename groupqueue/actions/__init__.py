"""What operators change, from the admin or `group_queues`. What they read is in `reports`.

An action is a function that takes an `ActionContext` and parsed arguments, changes the queue,
records the change in the audit log and returns an `ActionResult`. Callers handle permissions,
confirmation and rendering.

A queue can change while an operator is confirming an action. To guard against that, callers pass
what the operator saw, such as a message id, a fencing token or a cutoff, as an argument.
"""
