"""End-to-end tests of the admin in a browser."""
