"""A sample app written for an earlier release, which `test_surface.py` runs in a real worker.

It must also run against that release, so keep the API names that it uses.
"""
