"""Which URLs does the admin have for queues, and which permissions do they need?"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlencode

from django.contrib import admin, messages
from django.contrib.admin.utils import unquote as unquote_object_id
from django.core.exceptions import PermissionDenied
from django.http import (
    Http404,
    HttpRequest,
    HttpResponse,
    HttpResponseBadRequest,
    HttpResponseNotAllowed,
    HttpResponseRedirect,
    JsonResponse,
)
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin.actions import ACTIONS, QUEUE_ACTIONS, Actions, AdminAction, Target, note
from groupqueue.admin.context import Rights, Visit
from groupqueue.admin.pages import NOW, OVERVIEW, PAGES
from groupqueue.admin.rendering import look_at, surroundings
from groupqueue.core.text import printable
from groupqueue.exceptions import ConfigurationError, GroupQueueError, ServerUnavailable
from groupqueue.models import GroupQueue
from groupqueue.queues import PartialQueue

if TYPE_CHECKING:
    _ModelAdmin = admin.ModelAdmin[GroupQueue]
else:
    _ModelAdmin = admin.ModelAdmin


@admin.register(GroupQueue)
class GroupQueueAdmin(_ModelAdmin):
    """The page of the queues. They have no rows in the database to add, change or delete."""

    def has_add_permission(self, request: HttpRequest) -> bool:  # noqa: ARG002
        """Queues come from the settings."""
        return False

    def has_change_permission(
        self,
        request: HttpRequest,  # noqa: ARG002
        obj: GroupQueue | None = None,  # noqa: ARG002
    ) -> bool:
        """There is no form to change a queue; has_manage_permission allows the page's buttons."""
        return False

    def has_delete_permission(
        self,
        request: HttpRequest,  # noqa: ARG002
        obj: GroupQueue | None = None,  # noqa: ARG002
    ) -> bool:
        """Queues come from the settings."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: GroupQueue | None = None) -> bool:
        """Users who may act may look as well."""
        rights = self.rights_of(request)
        return super().has_view_permission(request, obj) or rights.act or rights.act_in_bulk

    def has_manage_permission(self, request: HttpRequest) -> bool:
        """Whether the user may do everything but see payloads."""
        return request.user.has_perm("groupqueue.manage_groupqueue")

    def rights_of(self, request: HttpRequest) -> Rights:
        """Return what the user may do beside looking."""
        is_manager, may = self.has_manage_permission(request), request.user.has_perm
        return Rights(
            see_payloads=may("groupqueue.see_payloads"),
            act=is_manager or may("groupqueue.act_on_groups"),
            act_in_bulk=is_manager or may("groupqueue.act_in_bulk"),
        )

    def get_urls(self) -> list[URLPattern]:
        """Replace the views of a normal model; the admin's sidebar and index use these names."""
        return [
            path("", self._view(self.changelist_view), name=_url_name("changelist")),
            # The list of recent actions on the admin's index links to this.
            path("<path:object_id>/change/", self._view(self.entry_view), name=_url_name("change")),
            path("groups/<str:action>/", self._view(self.act_view), name=_url_name("act")),
            path("queue/<str:action>/", self._view(self.control_view), name=_url_name("control")),
            path("<str:page>/", self._view(self.page_view), name=_url_name("page")),
        ]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the queue that the address names; without a name all of several queues."""
        return self.page_view(request, NOW if "queue" in request.GET else "", extra_context)

    def page_view(
        self, request: HttpRequest, page: str, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show a page. With `part=live` only what changes: that has status 503 when Redis does not
        answer."""
        is_part = request.GET.get("part") == "live"
        try:
            queues = conf.configured_queues()
        except ConfigurationError as error:
            if is_part:
                raise Http404(str(error)) from error
            return self._framed(request, {"misconfigured": str(error)}, extra_context)
        page = page or (OVERVIEW if len(queues) > 1 else NOW)
        if page not in PAGES:
            raise Http404(f"there is no page {page!r}")
        visit = self._visit(request, _asked_queue(request, queues))
        if (name := PAGES[page].needs) and not visit.asked.get(name):
            raise Http404(f"the address names no {name}")
        if (read := PAGES[page].document) and request.GET.get("format") == "json":
            return _as_json(partial(read, visit))
        blocks, is_there = look_at(PAGES[page], visit)
        context = {"queue": visit.queue, "blocks": blocks}
        if is_part:
            status = HTTPStatus.OK if is_there else HTTPStatus.SERVICE_UNAVAILABLE
            return TemplateResponse(request, "groupqueue/admin/live.html", context, status=status)
        return self._framed(request, context | surroundings(page, visit, queues), extra_context)

    def _framed(
        self, request: HttpRequest, context: dict[str, Any], extra: dict[str, Any] | None
    ) -> TemplateResponse:
        """Return a whole page of this admin site."""
        title = capfirst(self.opts.verbose_name_plural)
        site = self.admin_site.each_context(request)
        context = {**site, "title": title, "opts": self.opts, **context, **(extra or {})}
        return TemplateResponse(request, "groupqueue/admin/page.html", context)

    def entry_view(self, _request: HttpRequest, object_id: str) -> HttpResponse:
        """Lead from a log entry, "queue/group", to the page of its group, or of its queue."""
        queue, _slash, group = unquote_object_id(object_id).partition("/")
        if group:
            return HttpResponseRedirect(self._address(queue, "group", group=group))
        return HttpResponseRedirect(self._address(queue, NOW))

    def act_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """Do something with one group; then show the page that the form was on."""
        return self._answer(request, ACTIONS, action)

    def control_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """Stop or start the whole queue, then show it again."""
        return self._answer(request, QUEUE_ACTIONS, action)

    def _answer(self, request: HttpRequest, actions: Actions, action: str) -> HttpResponse:
        rights = self.rights_of(request)
        if not rights.act and not rights.act_in_bulk:
            raise PermissionDenied
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        if action not in actions:
            raise Http404(f"there is no action {action!r}")
        if not getattr(rights, actions[action].right):
            raise PermissionDenied
        target = Target(
            queue=request.POST.get("queue", ""),
            group=unquote(request.POST.get("group", "")) if actions is ACTIONS else "",
            message_id=unquote(request.POST.get("message", ""), errors="surrogateescape"),
            operator=request.user.get_username(),
            said=request.POST.dict(),
        )
        if actions is ACTIONS and not target.group:
            return HttpResponseBadRequest("the form names no group", content_type="text/plain")
        if target.queue not in conf.configured_queues():
            raise Http404(f"there is no queue {target.queue!r}")
        followed = self._act(request, action, actions[action], target)
        match target.said.get("back"):
            case "group":
                asked = {"follow": followed} if followed else {}
                address = self._address(target.queue, "group", group=target.group, **asked)
                return HttpResponseRedirect(address)
            case "jobs" | "periodic" as page:
                return HttpResponseRedirect(self._address(target.queue, page))
        return HttpResponseRedirect(self._address(target.queue, NOW))

    def _act(self, request: HttpRequest, verb: str, action: AdminAction, target: Target) -> str:
        """Do it and say so; return the message to follow, if one was sent on its way."""
        try:
            outcome = action.act(target)
        except ServerUnavailable as error:
            text = _("It is not known whether anything has changed. Look before you try again.")
            self.message_user(request, f"{text} {error}", messages.ERROR)
            return ""
        except GroupQueueError as error:
            # A server's error may quote group ids, which may contain control characters.
            self.message_user(request, printable(str(error)), messages.ERROR)
            return ""
        level = messages.SUCCESS if outcome.done else messages.WARNING
        if outcome.done:
            self.log_change(request, GroupQueue(name=str(target)), outcome.text)
            with contextlib.suppress(GroupQueueError):  # it is done, and in Django's log
                note(target, verb, outcome.text)
        self.message_user(request, outcome.text, level)
        return outcome.message_id

    def _visit(self, request: HttpRequest, queue: str) -> Visit:
        asked = {name: value for name, value in request.GET.dict().items() if name != "part"}
        asked.pop("queue", None)
        rights = self.rights_of(request)

        @cache
        def at(queue: str) -> Visit:
            address = partial(self._address, queue)
            source = PartialQueue(queue, patient=False)
            return Visit(
                queue=queue, asked=asked, rights=rights, address=address, at=at, source=source
            )

        return at(queue)

    def _address(self, queue: str, page: str, /, **asked: str) -> str:
        """Return where a page of a queue is."""
        names = ("changelist", ()) if page == NOW else ("page", (page,))
        url = reverse(
            f"admin:{_url_name(names[0])}", args=names[1], current_app=self.admin_site.name
        )
        return f"{url}?{urlencode({'queue': queue, **asked}, errors='surrogateescape')}"

    def _view(self, view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
        """Let only signed-in members of staff use a view, and only if they may see the queues."""

        @wraps(view)
        def permitted(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
            if not self.has_view_permission(request):
                raise PermissionDenied
            # With this the links in the templates lead to the same admin site.
            request.current_app = self.admin_site.name
            return view(request, *args, **kwargs)

        return self.admin_site.admin_view(permitted)


def _as_json(read: Callable[[], dict[str, Any]]) -> JsonResponse:
    """Return what is read, or why it cannot be read."""
    try:
        return JsonResponse(read())
    except GroupQueueError as error:
        return JsonResponse({"error": str(error)}, status=HTTPStatus.SERVICE_UNAVAILABLE)


def _url_name(name: str) -> str:
    return f"groupqueue_groupqueue_{name}"


def _asked_queue(request: HttpRequest, queues: Sequence[str]) -> str:
    queue = request.GET.get("queue", queues[0])
    if queue not in queues:
        raise Http404(f"there is no queue {queue!r}")
    return queue
