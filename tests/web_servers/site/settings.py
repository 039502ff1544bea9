"""The settings block of the manual, with the database that the test has chosen."""

import json
import os
from pathlib import Path

import pymysql

from groupqueue.conf import KEYS

pymysql.install_as_MySQLdb()

BASE_DIR = Path(__file__).parents[3]
SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "tests.web_servers.site.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["tests.web_servers.site"]
DATABASES = {"default": json.loads(os.environ["SITE_DATABASE"])}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}
GROUPQUEUE = {}
exec((BASE_DIR / "docs/production.md").read_text().split("```python")[1].split("```")[0])

if "BACKGROUND_SEND" not in KEYS:  # An earlier release.
    del GROUPQUEUE["default"]["BACKGROUND_SEND"]

if "tenants" in DATABASES["default"]["ENGINE"]:
    TENANT_APPS = ["django.contrib.contenttypes"]
    INSTALLED_APPS += ["django_tenants", *TENANT_APPS]
    SHARED_APPS = INSTALLED_APPS
    TENANT_MODEL = "site.Firm"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    PUBLIC_SCHEMA_NAME = DATABASES["default"]["OPTIONS"]["options"].partition("=")[2]
