"""HTTP endpoints for monitoring: JSON statistics and Prometheus metrics."""

from __future__ import annotations

import functools
import secrets
from collections.abc import Callable
from http import HTTPStatus

from django.contrib.auth.decorators import login_not_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe

from groupqueue import conf

View = Callable[[HttpRequest], HttpResponse]


PERMISSIONS = ("groupqueue.view_groupqueue", "groupqueue.manage_groupqueue")


def monitoring_view(view: View) -> View:
    """Require the monitoring token or the permission to view queues."""

    @functools.wraps(view)
    def wrapper(request: HttpRequest) -> HttpResponse:
        if _has_token(request) or _has_permission(request):
            return view(request)
        return HttpResponse(
            "Provide a bearer token, or log in as a user with permission to view group queues.\n",
            status=HTTPStatus.UNAUTHORIZED,
            headers={"WWW-Authenticate": "Bearer"},
            content_type="text/plain",
        )

    # Token authentication must work without a login or a database connection.
    return require_safe(never_cache(login_not_required(transaction.non_atomic_requests(wrapper))))


@monitoring_view
def stats(_: HttpRequest) -> HttpResponse:
    """Return each queue's `group_queues stats --json` output and its trend for the last hour."""
    from groupqueue.monitoring import responses  # noqa: PLC0415 - every process loads the URLconf

    return responses.get_stats()


@monitoring_view
def metrics(_: HttpRequest) -> HttpResponse:
    """Return Prometheus metrics for all queues."""
    from groupqueue.monitoring import responses  # noqa: PLC0415 - every process loads the URLconf

    return responses.get_metrics()


def _has_token(request: HttpRequest) -> bool:
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    token = conf.monitoring_token()
    matches = secrets.compare_digest(credentials.strip().encode(), token.encode())
    return bool(token) and scheme.lower() == "bearer" and matches


def _has_permission(request: HttpRequest) -> bool:
    user = getattr(request, "user", None)
    return user is not None and any(map(user.has_perm, PERMISSIONS))
