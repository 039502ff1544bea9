"""Register the handler that the benchmark's options select."""

from __future__ import annotations

from benchmarks.workloads.deposit_job import job
from benchmarks.workloads.deposits import deposit, deposit_many
from groupqueue import Delivery, handler

OPTIONS = dict(job().options)

if "across_groups" in OPTIONS:

    @handler("deposit", batch=OPTIONS["batch"], across_groups=True)
    def deposit_across_groups(deliveries: list[Delivery]) -> None:
        """Update several accounts with one database read and one write."""
        deposit_many(delivery.payload for delivery in deliveries)

elif "batch" in OPTIONS:

    @handler("deposit", batch=OPTIONS["batch"])
    def deposit_batch(deliveries: list[Delivery]) -> None:
        """Apply a batch of messages with a single update."""
        deposit(deliveries[0].payload[0], *(delivery.payload[1] for delivery in deliveries))

else:

    @handler("deposit", once="once" in OPTIONS)
    def deposit_one(delivery: Delivery) -> None:
        deposit(*delivery.payload)
