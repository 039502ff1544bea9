"""Django admin pages for monitoring and managing queues."""

from groupqueue.admin.model_admin import GroupQueueAdmin as GroupQueueAdmin
