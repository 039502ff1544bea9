"""The gunicorn configuration for gevent. With --preload, patching must precede Django's import."""

from gevent import monkey

monkey.patch_all()
worker_class = "gevent"
