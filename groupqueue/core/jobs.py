"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.operations.bulk_jobs import BulkJob

__all__ = ["BulkJob"]
