"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.operations.integrity import Audit, Fault

__all__ = ["Audit", "Fault"]
