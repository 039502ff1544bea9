"""The entry points for the web servers."""

from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application

from groupqueue import publish_many

wsgi = get_wsgi_application()
asgi = get_asgi_application()

publish_many([])  # Load the senders before the server forks.
