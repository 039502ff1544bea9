"""What a user may see and do in the admin."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Permissions:
    """The permissions that a user has in addition to the view permission."""

    see_payloads: bool = False
    """Whether the user can see payloads, as far as each queue's SHOW_PAYLOADS allows."""
    act: bool = False
    """Whether the user can act on individual groups."""
    act_in_bulk: bool = False
    """Whether the user can run bulk actions, stop queues and delete messages."""
    edit_payloads: bool = False
    """Whether the user can edit a halted message's payload. Never true without `see_payloads`."""

    @property
    def allows_any_action(self) -> bool:
        """Whether the user can perform at least one kind of action."""
        return self.act or self.act_in_bulk or self.edit_payloads
