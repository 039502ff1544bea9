"""Connect the product to the current world: its clock, ids, threads, Redis and database.

The seams replace what lies beneath the product. They stay in place until the process exits.
"""
