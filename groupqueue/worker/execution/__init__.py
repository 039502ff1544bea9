"""Run handlers and turn their results into settlements."""
