"""An app that `test_mixed_releases.py` runs with earlier releases and the current code."""
