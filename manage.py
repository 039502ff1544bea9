#!/usr/bin/env python
"""Command-line utility for the demo project. Try `demo_flights` or `demo_admin`."""

from __future__ import annotations

import os
import sys

from django.core.management import execute_from_command_line


def main() -> None:
    # Not setdefault(), because the shell may name another project's settings.
    os.environ["DJANGO_SETTINGS_MODULE"] = "demo.settings"
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    main()
