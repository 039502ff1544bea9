"""How does a connection get other credentials before the server cuts it off for the old ones?

Some credentials end, such as the tokens of cloud providers, and a credential provider always knows
the newest. It is asked once in a while. A connection that was opened with older ones is opened anew
before its next command, which `resynchronising` sees to.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from redis import CredentialProvider

from groupqueue.transport.errors import NoCredentials

# Tokens last for a quarter of an hour or longer, and are replaced a good while before their end.
ASK_AGAIN_SECONDS = 60.0


class InThread(CredentialProvider):
    """The credential provider of a sync client, for coroutines."""

    def __init__(self, provider: Any) -> None:
        self._provider = provider

    def get_credentials(self) -> Any:
        """Return username and password, or the password alone."""
        return self._provider.get_credentials()

    async def get_credentials_async(self) -> Any:
        """The same; the event loop does not wait for a provider that asks a service."""
        if type(self._provider).get_credentials is CredentialProvider.get_credentials:
            return await self._provider.get_credentials_async()  # It has no other.
        return await asyncio.to_thread(self._provider.get_credentials)


class NewestCredentials(CredentialProvider):
    """A project's credential provider, which the connections of one transport share."""

    def __init__(self, provider: Any) -> None:
        self._provider = provider
        self._ask_again_at = time.monotonic() + ASK_AGAIN_SECONDS
        self.noted_at = 0.0
        self.noted: Any = None

    def get_credentials(self) -> Any:
        """Ask the provider; an error of its own becomes one of the driver's."""
        with _explained():
            return self._provider.get_credentials()

    async def get_credentials_async(self) -> Any:
        """The same for coroutines."""
        ask: Any = getattr(self._provider, "get_credentials_async", None)
        # The driver's own method only calls the other one, and valkey-py has none.
        if getattr(ask, "__func__", None) in (None, CredentialProvider.get_credentials_async):
            ask = InThread(self._provider).get_credentials_async
        with _explained():
            return await ask()

    def is_to_ask(self) -> bool:
        """Say whether the caller is to look for newer ones; others then need not."""
        now = time.monotonic()
        if now < self._ask_again_at:
            return False
        self._ask_again_at = now + ASK_AGAIN_SECONDS
        return True

    def note(self, credentials: Any) -> None:
        """Keep what the provider said last."""
        self.noted, self.noted_at = credentials, time.monotonic()


class ConnectionCredentials(CredentialProvider):
    """The credentials that one connection was opened with, and whether there are newer ones."""

    def __init__(self, newest: NewestCredentials) -> None:
        self._newest = newest
        self._used: Any = None
        self._used_at = float("inf")

    def get_credentials(self) -> Any:
        """Return credentials for opening the connection."""
        self._use(self._newest.get_credentials())
        return self._used

    async def get_credentials_async(self) -> Any:
        """The same for coroutines."""
        self._use(await self._newest.get_credentials_async())
        return self._used

    def are_old(self) -> bool:
        """Say whether the provider has had others since the connection was opened."""
        if self._used is not None and self._newest.is_to_ask():
            # Without an answer the old ones have to do; they may be good for a while.
            with suppress(NoCredentials):
                self._newest.note(self._newest.get_credentials())
        return self._are_replaced()

    async def are_old_async(self) -> bool:
        """The same for coroutines."""
        if self._used is not None and self._newest.is_to_ask():
            with suppress(NoCredentials):
                self._newest.note(await self._newest.get_credentials_async())
        return self._are_replaced()

    def _use(self, credentials: Any) -> None:
        self._used, self._used_at = credentials, time.monotonic()

    def _are_replaced(self) -> bool:
        # Some providers make new ones each time: what was noted before is not newer.
        return self._newest.noted_at > self._used_at and self._newest.noted != self._used


def credentials_of(connection: Any) -> ConnectionCredentials | None:
    """Return the credentials of a connection of ours; None when they never change."""
    provider = getattr(connection, "credential_provider", None)
    if isinstance(provider, NewestCredentials):
        provider = connection.credential_provider = ConnectionCredentials(provider)
    return provider if isinstance(provider, ConnectionCredentials) else None


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise NoCredentials(
            f"the credential provider in CONNECTION failed: {type(error).__name__}: {error}"
        ) from error
