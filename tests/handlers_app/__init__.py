"""A sample app for testing handler autodiscovery."""
