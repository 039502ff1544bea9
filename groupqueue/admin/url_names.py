"""The names of the admin's URL patterns."""


def get_url_name(name: str) -> str:
    """Return the name that Django expects for one of the model's views."""
    return f"groupqueue_groupqueue_{name}"
