"""Settings for the test site: the suite's settings plus a strict Content Security Policy."""

from __future__ import annotations

import os
from collections.abc import Callable

from django.http import HttpRequest, HttpResponse

from tests import settings as suite

SECRET_KEY = suite.SECRET_KEY
DEBUG = False
USE_TZ = True
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "tests.browser.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = suite.DEFAULT_AUTO_FIELD
PASSWORD_HASHERS = suite.PASSWORD_HASHERS
INSTALLED_APPS = [*suite.INSTALLED_APPS, "tests.browser.shop"]
TEMPLATES = suite.TEMPLATES
MIDDLEWARE = ["tests.browser.settings.strict_policy", *suite.MIDDLEWARE]
LANGUAGE_CODE = os.environ.get("SHOP_LANGUAGE", "en-us")
THEME = os.environ.get("SHOP_THEME")
if THEME:
    INSTALLED_APPS = [THEME, *INSTALLED_APPS]
    MIDDLEWARE = suite.MIDDLEWARE  # The themes have inline scripts.
    JAZZMIN_SETTINGS = {"use_google_fonts_cdn": False}
DIRECTORY = os.environ["SHOP_DIRECTORY"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{DIRECTORY}/shop.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
}
TASKS = suite.TASKS
GROUPQUEUE = {
    "default": {
        "CONNECTION": os.environ["SHOP_REDIS"],
        "MAX_ATTEMPTS": 1,
        "DEFAULT_PRIORITY": 2,
        "SHARDS": int(os.environ.get("SHOP_SHARDS", "1")),
        "HISTORY": {"count": 100_000},
    },
    "mail": {
        "CONNECTION": os.environ["SHOP_REDIS"],
        "ON_EXHAUSTED": "dead_letter",
        "OUTBOX": True,
        "MAX_GROUP_DEPTH": 2,
    },
}


def strict_policy(
    get_response: Callable[[HttpRequest], HttpResponse],
) -> Callable[[HttpRequest], HttpResponse]:
    """Add a Content Security Policy that only allows same-origin resources."""

    def middleware(request: HttpRequest) -> HttpResponse:
        response = get_response(request)
        response["Content-Security-Policy"] = "default-src 'self'"
        return response

    return middleware
