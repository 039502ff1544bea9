"""A django-tenants project that uses the middleware from the documentation."""
