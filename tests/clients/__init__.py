"""Tests with the newest versions of common clients, which `make clients` installs."""
