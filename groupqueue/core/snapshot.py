"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.inspection.snapshot import (
    GroupView,
    HeldGroups,
    Snapshot,
    TierView,
    WorkerView,
)

__all__ = ["GroupView", "HeldGroups", "Snapshot", "TierView", "WorkerView"]
