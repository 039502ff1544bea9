"""An app with batch handlers.

Only batch tests install it, because the largest declared batch sets the size of every lease.
"""
