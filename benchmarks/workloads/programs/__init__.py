"""The publishers and workers that the benchmarks run as subprocesses."""

import django

django.setup()  # Here, so that every program can import models.
