"""App configuration: registers the system checks and discovers handlers."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _

from groupqueue.common import naive_times


class GroupQueueConfig(AppConfig):
    name = "groupqueue"
    label = "groupqueue"
    verbose_name = _("Group queues")

    def ready(self) -> None:
        from groupqueue import checks, conf, registry  # noqa: F401, PLC0415 - registers the checks
        from groupqueue.transport import django_test_hooks  # noqa: PLC0415

        django_test_hooks.install()
        naive_times.follow_setting(conf.is_aware)
        if conf.task_backends():
            from groupqueue.tasks import running  # noqa: F401, PLC0415 - registers handlers

        registry.autodiscover()
