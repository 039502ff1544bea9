"""Worker tests, using real processes and real servers."""
