"""Everything that a release needs except the upload. `make release` runs it."""


class ReleaseError(Exception):
    """The commit can't be released as it is."""
