"""Performance benchmarks. Run the main suite with `python -m benchmarks.run`."""
