"""App configuration for the demo."""

from __future__ import annotations

from django.apps import AppConfig


class FlightsConfig(AppConfig):
    name = "demo.flights"
    label = "flights"
    verbose_name = "Flights"
