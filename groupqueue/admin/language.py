"""Keep each page in one language.

groupqueue ships no translations. Without this module, the few strings that it has in common with
Django's catalogues, such as "View", would be translated and the rest would not.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.template.response import TemplateResponse
from django.utils import translation
from django.utils.translation import gettext, trans_real

# A project that translates one of these strings is assumed to have translated the admin.
SAMPLE, FORMER_SAMPLE = "Halted groups", "Nothing needs attention."


class PageResponse(TemplateResponse):
    """A response that is rendered in a single language, although that happens after the view."""

    @property
    def rendered_content(self) -> str:
        """The rendered template."""
        with single_language():
            return super().rendered_content


@contextmanager
def single_language() -> Iterator[None]:
    """Leave all text in English, unless the project has translated groupqueue's strings."""
    language = translation.get_language()
    if language is None or any(gettext(text) != text for text in (SAMPLE, FORMER_SAMPLE)):
        yield
        return
    with translation.override(None):
        # Activating English would also change number formats and the URLs of i18n_patterns().
        trans_real.catalog().to_language = lambda: language  # type: ignore[method-assign]
        yield
