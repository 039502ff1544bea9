"""Check the reply of a redrive, including its reasons for redriving nothing."""

from __future__ import annotations

from collections.abc import Iterator

from proof.history import Operation, get_message_id, parse_entry_id, parse_redrive
from proof.order_model import Changes, Lists

MAX_UNSEEN = 500
"""How many dead letters after `last_seen` a redrive examines before it gives up."""
MAX_REDRIVE_DEPTH = 1000
"""How many waiting messages a redrive compares its dead letters with."""


def check_redrive(operation: Operation, lists: Lists, changes: Changes) -> Iterator[str]:
    """Describe each mistake in a redrive's reply. `lists` must include the operation's effects."""
    if operation.script != "redrive" or operation.error:
        return
    request = parse_redrive(operation)
    redriven = changes.removed_dead_letters
    reported = 0 if operation.status else operation.reply[0]
    if len(redriven) != reported:
        yield f"redrive returned {operation.reply}, but removed {len(redriven)} dead letters"
    if not request.last_seen:
        if operation.status in (b"unseen", b"overtaking"):
            yield f"redrive returned {operation.reply} without last_seen"
        return

    letters = {entry: lists.all_dead_letters[entry] for entry in (*lists.dead, *redriven)}
    groups = {letters[entry].group for entry in request.entries if entry in letters}
    last_seen = parse_entry_id(request.last_seen)
    unseen = [letter for entry, letter in letters.items() if parse_entry_id(entry) > last_seen]
    has_unseen = len(unseen) >= MAX_UNSEEN or any(letter.group in groups for letter in unseen)
    if has_unseen != (operation.status == b"unseen"):
        situation = "despite" if has_unseen else "without"
        yield f"redrive returned {operation.reply} {situation} unseen dead letters"

    for entry in operation.reply[1] if operation.status == b"overtaking" else ():
        letter = letters.get(entry)
        if letter is None or letter.cause_id not in lists.ids(letter.group, MAX_REDRIVE_DEPTH):
            yield f"redrive rejected entry {entry.decode()}, which overtakes no failed message"
    redriven_ids = {get_message_id(element) for element in redriven.values()}
    for entry in redriven:
        letter = letters[entry]
        message_id = get_message_id(letter.element)
        ids = lists.ids(letter.group, MAX_REDRIVE_DEPTH)
        behind = ids[ids.index(message_id) :] if message_id in ids else []
        if letter.cause_id in behind and letter.cause_id not in redriven_ids:
            yield f"message {message_id} was redriven ahead of failed message {letter.cause_id}"
