"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.inspection.halted_group_finder import HaltFilter

__all__ = ["HaltFilter"]
