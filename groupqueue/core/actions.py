"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.operations.audit_log import Action

__all__ = ["Action"]
