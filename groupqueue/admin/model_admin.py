"""The ModelAdmin for queues: URLs, views and permission checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial, wraps
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import parse_qsl, unquote, urlencode

from django.contrib import admin, messages
from django.contrib.admin.utils import unquote as unquote_object_id
from django.core.exceptions import PermissionDenied
from django.http import (
    Http404,
    HttpRequest,
    HttpResponse,
    HttpResponseBadRequest,
    HttpResponseBase,
    HttpResponseNotAllowed,
    HttpResponseRedirect,
    JsonResponse,
)
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.admin.action_forms import (
    GROUP_ACTIONS,
    QUEUE_ACTIONS,
    ActionForm,
    Actions,
    AdminAction,
)
from groupqueue.admin.downloads import stream_lines
from groupqueue.admin.error_redaction import RedactingQueue, reject_error_filters, should_redact
from groupqueue.admin.pages import DASHBOARD, OVERVIEW, PAGES
from groupqueue.admin.request_state import PageContext, Permissions
from groupqueue.admin.template_context import get_layout_context, get_live_context
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import ConfigurationError, GroupQueueError, ServerUnavailable
from groupqueue.models import GroupQueue
from groupqueue.queues import PartialQueue, get_queue

if TYPE_CHECKING:
    _ModelAdmin = admin.ModelAdmin[GroupQueue]
else:
    _ModelAdmin = admin.ModelAdmin

# These pages showed a single message if they were given its id in this parameter.
_FORMER_MESSAGE_PAGES = {"outbox": "id", "group": "follow"}


@admin.register(GroupQueue)
class GroupQueueAdmin(_ModelAdmin):
    """The admin for queues. Queues aren't database rows, so there are no add or change forms."""

    def has_add_permission(self, request: HttpRequest) -> bool:  # noqa: ARG002
        """Return False: queues are defined in the settings."""
        return False

    def has_change_permission(
        self,
        request: HttpRequest,  # noqa: ARG002
        obj: GroupQueue | None = None,  # noqa: ARG002
    ) -> bool:
        """Return False: there is no change form, and actions have their own permissions."""
        return False

    def has_delete_permission(
        self,
        request: HttpRequest,  # noqa: ARG002
        obj: GroupQueue | None = None,  # noqa: ARG002
    ) -> bool:
        """Return False: queues are defined in the settings."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: GroupQueue | None = None) -> bool:
        """Return whether the user has the view permission or any action permission."""
        permissions = self.get_user_permissions(request)
        return (
            super().has_view_permission(request, obj)
            or permissions.act
            or permissions.act_in_bulk
            or permissions.edit_payloads
        )

    def has_manage_permission(self, request: HttpRequest) -> bool:
        """Return whether the user can perform all actions. Payload access is checked separately."""
        return request.user.has_perm("groupqueue.manage_groupqueue")

    def get_user_permissions(self, request: HttpRequest) -> Permissions:
        """Return the user's action and payload permissions."""
        is_manager, has_perm = self.has_manage_permission(request), request.user.has_perm
        return Permissions(
            see_payloads=has_perm("groupqueue.see_payloads"),
            act=is_manager or has_perm("groupqueue.act_on_groups"),
            act_in_bulk=is_manager or has_perm("groupqueue.act_in_bulk"),
            edit_payloads=has_perm("groupqueue.edit_payloads")
            and has_perm("groupqueue.see_payloads"),
        )

    def get_urls(self) -> list[URLPattern]:
        """Return the URL patterns for the queue pages, in place of ModelAdmin's default patterns.

        The "changelist" and "change" URL names are kept, because the admin's sidebar and index page
        link to them.
        """
        return [
            path("", self._wrap_view(self.changelist_view), name=_url_name("changelist")),
            # "Recent actions" on the admin index links here.
            path(
                "<path:object_id>/change/",
                self._wrap_view(self.entry_view),
                name=_url_name("change"),
            ),
            path("groups/<str:action>/", self._wrap_view(self.act_view), name=_url_name("act")),
            path(
                "queue/<str:action>/", self._wrap_view(self.control_view), name=_url_name("control")
            ),
            path("<str:page>/", self._wrap_view(self.page_view), name=_url_name("page")),
        ]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show a queue's dashboard. If there are several queues, default to the overview."""
        return self.page_view(request, DASHBOARD if "queue" in request.GET else "", extra_context)

    def page_view(
        self, request: HttpRequest, page: str, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render a page.

        With `part=live`, render only the auto-refreshed fragment, with status 503 if Redis is
        unavailable.
        """
        is_fragment = request.GET.get("part") == "live"
        try:
            queues = conf.configured_queues()
        except ConfigurationError as error:
            if is_fragment:
                raise Http404(str(error)) from error
            return self._render_page(request, {"misconfigured": str(error)}, extra_context)
        page = page or (OVERVIEW if len(queues) > 1 else DASHBOARD)
        if page not in PAGES:
            raise Http404(f"Unknown page {page!r}.")
        context = self._get_page_context(request, _get_queue_name(request, queues))
        if (name := PAGES[page].required_param) and not context.params.get(name):
            raise Http404(f"The {name!r} parameter is required.")
        if (read := PAGES[page].get_json) and request.GET.get("format") == "json":
            return _json_response(partial(read, context))
        if page in _FORMER_MESSAGE_PAGES and (
            message_id := context.params.get(_FORMER_MESSAGE_PAGES[page])
        ):
            group = context.params.get("group", "")
            return HttpResponseRedirect(context.url("message", id=message_id, group=group))
        if (export := PAGES[page].export) and request.GET.get("format") == "jsonl":
            # ModelAdmin's views are declared to return HttpResponse, but may stream.
            return cast(HttpResponse, self._download(request, export, context, page))
        live = get_live_context(page, context)
        if is_fragment:
            status = HTTPStatus.OK if live["is_available"] else HTTPStatus.SERVICE_UNAVAILABLE
            return TemplateResponse(request, "groupqueue/admin/live.html", live, status=status)
        return self._render_page(request, live | get_layout_context(page, context), extra_context)

    def _download(
        self,
        request: HttpRequest,
        export: Callable[[PageContext, ActionContext], Iterator[str]],
        context: PageContext,
        page: str,
    ) -> HttpResponseBase:
        """Stream a page's export, or return to the page if the export can't start."""
        user = request.user.get_username()
        action = ActionContext(queue=context.queue, name="export", user=user, source="admin")
        try:
            return stream_lines(
                request, export(context, action), f"{context.queue_name}-{page}.jsonl"
            )
        except GroupQueueError as error:
            text = _("The download failed: %s") % printable(str(error))
            self.message_user(request, text, messages.ERROR)
            params = {name: value for name, value in context.params.items() if name != "format"}
            return HttpResponseRedirect(context.url(page, **params))

    def _render_page(
        self, request: HttpRequest, context: dict[str, Any], extra: dict[str, Any] | None
    ) -> TemplateResponse:
        """Render a full page in the admin site's layout."""
        title = capfirst(self.opts.verbose_name_plural)
        site = self.admin_site.each_context(request)
        context = {**site, "title": title, "opts": self.opts, **context, **(extra or {})}
        return TemplateResponse(request, "groupqueue/admin/page.html", context)

    def entry_view(self, _request: HttpRequest, object_id: str) -> HttpResponse:
        """Redirect from an admin log entry ("queue/group") to the group's or queue's page."""
        queue, _slash, group = unquote_object_id(object_id).partition("/")
        if group:
            return HttpResponseRedirect(self._page_url(queue, "group", group=group))
        return HttpResponseRedirect(self._page_url(queue, DASHBOARD))

    def act_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """Perform an action on a group and redirect back."""
        return self._handle_action(request, GROUP_ACTIONS, action)

    def control_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """Perform a queue-wide action and redirect back."""
        return self._handle_action(request, QUEUE_ACTIONS, action)

    def _handle_action(self, request: HttpRequest, actions: Actions, action: str) -> HttpResponse:
        permissions = self.get_user_permissions(request)
        if not (permissions.act or permissions.act_in_bulk or permissions.edit_payloads):
            raise PermissionDenied
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        if action not in actions:
            raise Http404(f"Unknown action {action!r}.")
        if not getattr(permissions, actions[action].permission):
            raise PermissionDenied
        form, queue = ActionForm(request.POST.dict()), request.POST.get("queue", "")
        group = form.group if actions is GROUP_ACTIONS else ""
        if actions is GROUP_ACTIONS and not group:
            return HttpResponseBadRequest("A group is required.", content_type="text/plain")
        if queue not in conf.configured_queues():
            raise Http404(f"Unknown queue {queue!r}.")
        reject_error_filters(queue, permissions, dict(parse_qsl(form.get_text("wanted"))))
        if action == "edit" and form.get_text("step"):
            return self._render_draft(request, form, queue)
        context = ActionContext(
            queue=get_queue(queue, fail_fast=True),
            name=action,
            user=request.user.get_username(),
            source="admin",
            reason=form.get_text("why"),
        )
        result = self._run_action(request, actions[action], context, form)
        message_id = ""
        if result and result.succeeded:
            name = f"{queue}/{printable(group)}" if group else queue
            self.log_change(request, GroupQueue(name=name), result.text)
            if actions[action].follows_message:
                message_id = result.data.get("id", form.message_id)
        elif action == "edit" and (result is None or result.outcome == "changed"):
            return self._render_draft(request, form, queue)
        return self._redirect_back(form, queue, message_id)

    def _render_draft(self, request: HttpRequest, form: ActionForm, queue: str) -> HttpResponse:
        """Show the edit page with the submitted payload, for the user to review or correct."""
        params = {"group": form.group, "message": form.message_id}
        context = replace(self._get_page_context(request, queue), params=params, draft=form.data)
        page = get_live_context("edit", context) | get_layout_context("edit", context)
        return self._render_page(request, page, None)

    def _run_action(
        self, request: HttpRequest, action: AdminAction, context: ActionContext, form: ActionForm
    ) -> ActionResult | None:
        """Run an action and report its result through the messages framework.

        Return the result, or None if the action raised an error.
        """
        try:
            result = action.run(context, form)
        except ServerUnavailable as error:
            text = _("The action may or may not have been applied. Check before trying again.")
            self.message_user(request, f"{text} {error}", messages.ERROR)
            return None
        except GroupQueueError as error:
            # Server errors may include group names that contain control characters.
            self.message_user(request, printable(str(error)), messages.ERROR)
            return None
        level = messages.SUCCESS if result.succeeded else messages.WARNING
        text, message_id = result.text, result.data.get("id") or form.message_id
        if action.links_message and message_id.isalnum() and message_id in text:
            before, _id, after = text.partition(message_id)
            url = self._page_url(context.queue.name, "message", id=message_id)
            text = format_html('{}<a href="{}">{}</a>{}', before, url, message_id, after)
        self.message_user(request, text, level)
        for warning in result.warnings:
            self.message_user(request, warning, messages.WARNING)
        return result

    def _redirect_back(self, form: ActionForm, queue: str, message_id: str) -> HttpResponse:
        match form.data.get("back"):
            case "group" if message_id:
                url = self._page_url(queue, "message", id=message_id, group=form.group, follow="1")
            case "group":
                url = self._page_url(queue, "group", group=form.group)
            case "message" if message_id and not form.group:  # The action has created a message.
                url = self._page_url(queue, "message", id=message_id, follow="1")
            case "message":
                group = unquote(form.get_text("back_group"))
                message_id = form.get_text("back_id")
                url = self._page_url(queue, "message", id=message_id, group=group, follow="1")
            case "topic" if form.get_text("topic"):
                url = self._page_url(queue, "topic", topic=form.topic)
            case "groups":
                url = self._page_url(queue, "groups", order=form.get_text("order"))
            case "jobs" | "periodic" | "outbox" | "scheduled" as page:
                url = self._page_url(queue, page)
            case _:
                url = self._page_url(queue, DASHBOARD)
        return HttpResponseRedirect(url)

    def _get_page_context(self, request: HttpRequest, queue: str) -> PageContext:
        params = {name: value for name, value in request.GET.dict().items() if name != "part"}
        params.pop("queue", None)
        if "selected" in params:  # Checkboxes.
            params["selected"] = ",".join(request.GET.getlist("selected"))
        permissions = self.get_user_permissions(request)
        reject_error_filters(queue, permissions, params)

        @cache
        def for_queue(name: str) -> PageContext:
            queue_class = RedactingQueue if should_redact(name, permissions) else PartialQueue
            return PageContext(
                queue_name=name,
                params=params,
                permissions=permissions,
                url=partial(self._page_url, name),
                for_queue=for_queue,
                queue=queue_class(name, fail_fast=True),
            )

        return for_queue(queue)

    def _page_url(self, queue: str, page: str, /, **params: str) -> str:
        names = ("changelist", ()) if page == DASHBOARD else ("page", (page,))
        url = reverse(
            f"admin:{_url_name(names[0])}", args=names[1], current_app=self.admin_site.name
        )
        return f"{url}?{urlencode({'queue': queue, **params}, errors='surrogateescape')}"

    def _wrap_view(self, view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
        """Restrict a view to staff users who have permission to view queues."""

        @wraps(view)
        def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
            if not self.has_view_permission(request):
                raise PermissionDenied
            # Make {% url %} resolve to this admin site.
            request.current_app = self.admin_site.name
            return view(request, *args, **kwargs)

        return self.admin_site.admin_view(wrapper)


def _json_response(read: Callable[[], dict[str, Any]]) -> JsonResponse:
    """Return the result of `read()` as JSON, or a 503 response if the queue can't be read."""
    try:
        return JsonResponse(read())
    except GroupQueueError as error:
        return JsonResponse({"error": str(error)}, status=HTTPStatus.SERVICE_UNAVAILABLE)


def _url_name(name: str) -> str:
    return f"groupqueue_groupqueue_{name}"


def _get_queue_name(request: HttpRequest, queues: Sequence[str]) -> str:
    queue = request.GET.get("queue", queues[0])
    if queue not in queues:
        raise Http404(f"Unknown queue {queue!r}.")
    return queue
