"""Stream a JSON Lines file to the browser, under WSGI or ASGI."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Iterator

from asgiref.sync import sync_to_async
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest, StreamingHttpResponse
from django.utils.http import content_disposition_header

CHUNK_SIZE = 64 * 1024


def stream_lines(request: HttpRequest, lines: Iterator[str], name: str) -> StreamingHttpResponse:
    """Return a response that downloads `lines` as the file `name`.

    An error before the first line is raised here. A later one aborts the response, so that the
    browser reports a failed download.
    """
    first_line = next(lines, "")
    chunks = itertools.chain([first_line], _join_lines(lines))
    return StreamingHttpResponse(
        # Under ASGI, Django would read a sync iterator into memory before sending anything.
        _iterate_async(chunks) if isinstance(request, ASGIRequest) else chunks,
        content_type="application/jsonl",
        headers={"Content-Disposition": content_disposition_header(True, name)},
    )


def _join_lines(lines: Iterator[str]) -> Iterator[str]:
    """Join lines into chunks of about CHUNK_SIZE characters."""
    chunk = ""
    try:
        for line in lines:
            chunk += line
            if len(chunk) >= CHUNK_SIZE:
                yield chunk
                chunk = ""
    except Exception:
        yield chunk  # Before an export raises, it yields a line that describes the failure.
        raise
    yield chunk


async def _iterate_async(chunks: Iterator[str]) -> AsyncIterator[str]:
    read_chunk = sync_to_async(lambda: next(chunks, None))
    while (chunk := await read_chunk()) is not None:
        yield chunk
