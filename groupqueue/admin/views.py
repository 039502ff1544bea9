"""The admin's views: render pages and perform actions.

`GroupQueueAdmin` has checked that the user may view queues. Further access is checked here:

- `_handle_action()` requires the permission of the posted action. Pages also omit the buttons that
  the user can't use, but that protects nothing.
- `_get_page_context()` gives a page the user's permissions, and a queue that redacts exception text
  if necessary. That queue doesn't hide payloads, so pages must show them with `payload_display`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from http import HTTPStatus
from typing import Any, cast
from urllib.parse import parse_qsl, unquote, urlencode

from django.contrib import messages
from django.contrib.admin.options import ModelAdmin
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
from django.urls import reverse
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult, refuse_changed
from groupqueue.actions.requests import is_repeated
from groupqueue.actions.unfinished_jobs import refuse_overtaking
from groupqueue.admin.action_forms import (
    GROUP_ACTIONS,
    QUEUE_ACTIONS,
    ActionForm,
    Actions,
    AdminAction,
)
from groupqueue.admin.downloads import stream_lines
from groupqueue.admin.error_redaction import RedactingQueue, reject_error_filters, should_redact
from groupqueue.admin.filter_params import get_filter_params
from groupqueue.admin.formatting import abbreviate_groups
from groupqueue.admin.pages import DASHBOARD, OVERVIEW, PAGES, dead_letters
from groupqueue.admin.permissions import Permissions
from groupqueue.admin.request_state import PageContext
from groupqueue.admin.template_context import get_layout_context, get_live_context
from groupqueue.admin.url_names import get_url_name
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import ConfigurationError, GroupQueueError, ServerUnavailable
from groupqueue.models import GroupQueue
from groupqueue.queues import PartialQueue, get_queue

# Links from version 0.1 may pass a message's id to one of these pages, in the parameter named
# here. Such links are redirected to the message's own page.
_FORMER_MESSAGE_PAGES = {"outbox": "id", "group": "follow"}


class Views:
    """The implementation of a `GroupQueueAdmin`'s views.

    Args:
        model_admin: The registered admin, whose methods a project may have overridden.
        get_permissions: Returns a request's permissions.
    """

    def __init__(
        self,
        model_admin: ModelAdmin[GroupQueue],
        get_permissions: Callable[[HttpRequest], Permissions],
    ) -> None:
        self._admin = model_admin
        self._get_permissions = get_permissions

    def get_landing_page(self, request: HttpRequest) -> str:
        """Return the page for the changelist's URL, or "" if that depends on the queues."""
        return DASHBOARD if "queue" in request.GET else ""

    def page_view(
        self, request: HttpRequest, page: str, extra_context: dict[str, Any] | None
    ) -> HttpResponse:
        """Render a page, a part of it or its data. See `GroupQueueAdmin.page_view`."""
        is_fragment = request.GET.get("part") == "live"
        try:
            queues = conf.configured_queues()
        except ConfigurationError as error:
            if is_fragment:
                raise Http404(str(error)) from error
            return self._render_page(request, {"misconfigured": str(error)}, extra_context)
        if not page:
            page = OVERVIEW if len(queues) > 1 else DASHBOARD
        if page not in PAGES:
            raise Http404(f"Unknown page {page!r}.")
        context = self._get_page_context(request, _get_queue_name(request, queues))
        definition = PAGES[page]
        if definition.required_param and not context.params.get(definition.required_param):
            raise Http404(f"The {definition.required_param!r} parameter is required.")

        if definition.get_json and request.GET.get("format") == "json":
            return _json_response(definition.get_json, context)
        if message_url := _get_message_redirect_url(page, context):
            return HttpResponseRedirect(message_url)
        if definition.export and request.GET.get("format") == "jsonl":
            # ModelAdmin's views are declared to return HttpResponse, but may stream.
            return cast(HttpResponse, self._download(request, definition.export, context, page))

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
            self._admin.message_user(request, text, messages.ERROR)
            params = {name: value for name, value in context.params.items() if name != "format"}
            return HttpResponseRedirect(context.url(page, **params))

    def _render_page(
        self, request: HttpRequest, context: dict[str, Any], extra: dict[str, Any] | None
    ) -> TemplateResponse:
        """Render a full page in the admin site's layout."""
        title = capfirst(self._admin.opts.verbose_name_plural)
        site = self._admin.admin_site.each_context(request)
        context = {**site, "title": title, "opts": self._admin.opts, **context, **(extra or {})}
        return TemplateResponse(request, "groupqueue/admin/page.html", context)

    def entry_view(self, object_id: str) -> HttpResponse:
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

    def _handle_action(self, request: HttpRequest, actions: Actions, name: str) -> HttpResponse:
        """Check the user's permissions and the form's queue and group, then perform the action."""
        permissions = self._get_permissions(request)
        if not permissions.allows_any_action:
            raise PermissionDenied
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        if name not in actions:
            raise Http404(f"Unknown action {name!r}.")
        action = actions[name]
        if not getattr(permissions, action.permission):
            raise PermissionDenied

        form = ActionForm(request.POST.dict())
        is_group_action = actions is GROUP_ACTIONS
        if is_group_action and not form.group:
            return HttpResponseBadRequest("A group is required.", content_type="text/plain")
        if form.queue not in conf.configured_queues():
            raise Http404(f"Unknown queue {form.queue!r}.")
        # Like a page, a bulk job reveals how many errors match its filter.
        job_filter = dict(parse_qsl(form.get_text("wanted")))
        reject_error_filters(form.queue, permissions, job_filter)

        target = f"{form.queue}/{printable(form.group)}" if is_group_action else form.queue
        return self._submit_form(request, name, action, form, target)

    def _submit_form(
        self, request: HttpRequest, name: str, action: AdminAction, form: ActionForm, target: str
    ) -> HttpResponse:
        """Perform a permitted action, and respond with the next page.

        `target` identifies the queue or group in Django's admin log. `entry_view()` parses it.
        """
        is_edit = name == "edit"
        if is_edit and form.get_text("step"):  # "Review changes" and "Keep editing" save nothing.
            return self._render_draft(request, form)
        context = ActionContext(
            queue=get_queue(form.queue, fail_fast=True),
            name=name,
            user=request.user.get_username(),
            source="admin",
            reason=form.get_text("why"),
        )
        result = self._run_action(request, action, context, form)
        followed_id = ""
        if result and result.succeeded:
            self._admin.log_change(request, GroupQueue(name=target), result.text)
            if action.follows_message:
                followed_id = result.data.get("id", form.message_id)
        elif is_edit and (result is None or result.outcome in ("changed", "unfinished job")):
            # Saving raised an error, must wait for a job, or found a changed payload. The user can
            # try again, but a redirect would discard the draft.
            return self._render_draft(request, form)
        elif result and result.data.get("is_unconfirmed"):
            return self._redirect_to_selection(name, form)
        elif result and result.outcome == "changed":
            return self._redirect_to_review(name, form)
        return self._redirect_back(form, followed_id)

    def _redirect_to_review(self, name: str, form: ActionForm) -> HttpResponse:
        """Redirect to the page that shows what a refused action would do now."""
        if name == "redrive":
            return HttpResponseRedirect(self._page_url(form.queue, "errors"))
        if message_id := form.get_text("id"):
            group = form.group or unquote(form.get_text("back_group"))
            url = self._page_url(form.queue, "message", id=message_id, group=group, review="1")
        else:
            url = self._page_url(form.queue, "group", group=form.group, review="1")
        return HttpResponseRedirect(url)

    def _redirect_to_selection(self, name: str, form: ActionForm) -> HttpResponse:
        """Redirect to the dead letters of a refused redrive or deletion, and to its warning."""
        wanted = dict(parse_qsl(form.get_text("wanted"), keep_blank_values=True))
        params = get_filter_params(wanted)
        if entries := wanted.get("entry"):
            if len(entries.split(",")) > dead_letters.PAGE_SIZE:  # They are a row of that page.
                return HttpResponseRedirect(self._page_url(form.queue, "errors"))
            params = {"action": name, "selected": entries}
        return HttpResponseRedirect(self._page_url(form.queue, "dead", **params, review="1"))

    def _render_draft(self, request: HttpRequest, form: ActionForm) -> HttpResponse:
        """Show the edit page with the submitted payload, for the user to review or correct."""
        params = {"group": form.group, "message": form.message_id}
        context = self._get_page_context(request, form.queue)
        context = replace(context, params=params, draft=form.data)
        page = get_live_context("edit", context) | get_layout_context("edit", context)
        return self._render_page(request, page, None)

    def _run_action(
        self, request: HttpRequest, action: AdminAction, context: ActionContext, form: ActionForm
    ) -> ActionResult | None:
        """Run an action and report its result through the messages framework.

        Return the result, or None if the action raised an error.
        """
        try:
            result = _run_once(action, context, form)
        except ServerUnavailable as error:
            text = _("The action may or may not have been applied. Check before trying again.")
            self._admin.message_user(request, f"{text} {error}", messages.ERROR)
            return None
        except GroupQueueError as error:
            # Server errors may include group names that contain control characters.
            self._admin.message_user(request, printable(str(error)), messages.ERROR)
            return None
        level = messages.SUCCESS if result.succeeded else messages.WARNING
        text = abbreviate_groups(result.text)
        if action.links_message:
            message_id = result.data.get("id") or form.message_id
            text = self._link_message_id(text, context.queue.name, message_id)
        self._admin.message_user(request, text, level)
        for warning in result.warnings:
            self._admin.message_user(request, warning, messages.WARNING)
        return result

    def _link_message_id(self, text: str, queue: str, message_id: str) -> str:
        """Link the first occurrence of a message's id in untrusted text to the message's page.

        The result is either escaped HTML that is marked as safe, or the unchanged text, which the
        template will escape.
        """
        is_linkable = message_id.isalnum()  # False for an empty id, and for some corrupt ids.
        if not is_linkable or message_id not in text:
            return text
        before, _id, after = text.partition(message_id)
        url = self._page_url(queue, "message", id=message_id)
        return format_html('{}<a href="{}">{}</a>{}', before, url, message_id, after)

    def _redirect_back(self, form: ActionForm, followed_id: str) -> HttpResponse:
        """Redirect to the page that the form's `back` field names.

        The field is never used as a URL, so a form can't redirect to another site. `followed_id`
        is the id of the message that the action retried or created, if any. With `follow=1`, a
        page refreshes every second, so that the user sees the outcome.
        """
        queue = form.queue
        match form.data.get("back"):
            case "group" if followed_id and has_steps(form.group, followed_id):
                url = self._page_url(queue, "group", group=form.group, follow="1")
            case "group" if followed_id:  # No later step depends on this message.
                url = self._page_url(queue, "message", id=followed_id, group=form.group, follow="1")
            case "group":
                url = self._page_url(queue, "group", group=form.group)
            case "message" if followed_id and not form.group:  # "Run again" created a message.
                url = self._page_url(queue, "message", id=followed_id, follow="1")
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
        """Return the context for a page. Raise PermissionDenied if it filters by hidden text."""
        params = request.GET.dict()
        params.pop("part", None)
        params.pop("queue", None)
        if "selected" in params:  # Each ticked checkbox sends a value, but dict() keeps the last.
            params["selected"] = ",".join(request.GET.getlist("selected"))
        permissions = self._get_permissions(request)
        reject_error_filters(queue, permissions, params)
        get_path = cache(self._get_path)  # A page has hundreds of links, and reverse() is slow.

        # A queue object collects the shards that were unavailable, and the page reports them at
        # the end. So the whole request must use the same object for each queue.
        @cache
        def for_queue(name: str) -> PageContext:
            queue_class = RedactingQueue if should_redact(name, permissions) else PartialQueue
            return PageContext(
                queue_name=name,
                params=params,
                permissions=permissions,
                url=partial(_build_url, get_path, name),
                for_queue=for_queue,
                queue=queue_class(name, fail_fast=True),
            )

        return for_queue(queue)

    def _page_url(self, queue: str, page: str, /, **params: str) -> str:
        return _build_url(self._get_path, queue, page, **params)

    def _get_path(self, page: str) -> str:
        site = self._admin.admin_site.name
        if page == DASHBOARD:
            return reverse(f"admin:{get_url_name('changelist')}", current_app=site)
        return reverse(f"admin:{get_url_name('page')}", args=[page], current_app=site)


def _run_once(action: AdminAction, context: ActionContext, form: ActionForm) -> ActionResult:
    """Run an action, unless its form was already submitted or its effect has changed.

    An action that would overtake a job is refused first, so that its form can be sent again.
    """
    if action.read_change:
        read_change = partial(action.read_change, context.queue, form)
        if refusal := refuse_overtaking(context.queue, read_change):
            return refusal
    can_be_recognized = bool(form.get_text("request"))  # The pages of earlier releases lack this.
    if can_be_recognized and is_repeated(context, form.data):
        text = _(
            "This form was already submitted, so the action was not repeated. It may have failed"
            " the first time: if it isn't in the audit log, choose it again on this page."
        )
        return ActionResult("repeated", text)
    if action.read_effect and form.shown:
        effect = action.read_effect(context.queue, form)
        if refusal := refuse_changed(effect, form.shown):
            return refusal
    return action.run(context, form)


def _build_url(get_path: Callable[[str], str], queue: str, page: str, /, **params: str) -> str:
    # Names and ids from corrupt data may contain bytes that aren't UTF-8.
    return f"{get_path(page)}?{urlencode({'queue': queue, **params}, errors='surrogateescape')}"


def _get_message_redirect_url(page: str, context: PageContext) -> str | None:
    """Return the URL of a message's page, if the request is a version 0.1 link to a message."""
    if page not in _FORMER_MESSAGE_PAGES:
        return None
    message_id = context.params.get(_FORMER_MESSAGE_PAGES[page])
    if not message_id or message_id == "1":  # See `_redirect_back` for `follow=1`.
        return None
    return context.url("message", id=message_id, group=context.params.get("group", ""))


def _json_response(
    get_json: Callable[[PageContext], dict[str, Any]], context: PageContext
) -> JsonResponse:
    """Return a page's data as JSON, or a 503 response if the queue can't be read."""
    try:
        return JsonResponse(get_json(context))
    except GroupQueueError as error:
        return JsonResponse({"error": str(error)}, status=HTTPStatus.SERVICE_UNAVAILABLE)


def _get_queue_name(request: HttpRequest, queues: Sequence[str]) -> str:
    queue = request.GET.get("queue", queues[0])
    if queue not in queues:
        raise Http404(f"Unknown queue {queue!r}.")
    return queue
