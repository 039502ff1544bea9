"""How is text from outside shown to people? With nothing in it that cannot be seen."""

from __future__ import annotations


def printable(text: str) -> str:
    """Return the text with an escape for every character that cannot be seen."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode()
        for character in text
    )


def shortened(text: str, most: int) -> str:
    """Return the text if it has at most so many characters, else its beginning and an ellipsis."""
    return text if len(text) <= most else f"{text[: most - 1]}…"
