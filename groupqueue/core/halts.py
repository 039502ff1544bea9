"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.operations.halted_group_search import HaltFilter

__all__ = ["HaltFilter"]
