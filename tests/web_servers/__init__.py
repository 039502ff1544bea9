"""Tests under real web servers. Run them with `make web-servers`."""
