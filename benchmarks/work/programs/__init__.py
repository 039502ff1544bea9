"""The publisher and worker program for each queue."""

import os

import django

# Set up Django here so that every program can import models.
os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.work.settings"
django.setup()
