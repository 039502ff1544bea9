"""Add the function with which PostgreSQL lists rows after a pipelined commit."""

from typing import Any

from django.db import migrations

# It returns what `pending_rows.list_groups` selects. A later version needs a new name.
CREATE = """
CREATE OR REPLACE FUNCTION groupqueue_outbox_list_groups(
    queue_name text, queue_digest text, origin_digest text, group_keys text[], max_rows integer
) RETURNS TABLE (a bigint, b text, c text, d integer, e bigint) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan SET lock_timeout = '100ms' AS $$
BEGIN
    RAISE INFO 'groupqueue: committed';
    RETURN QUERY (
        SELECT pending.* FROM unnest(group_keys) AS input (key), LATERAL (
            SELECT id, message_id::text, group_key::text, size, published_ms
            FROM groupqueue_outbox_outgoingmessage
            WHERE queue = queue_name AND refused = '' AND group_key BETWEEN key AND key
            ORDER BY group_key, id LIMIT max_rows
        ) AS pending LIMIT max_rows
    ) UNION ALL (
        SELECT 0, name, '', -1, 0 FROM groupqueue_outbox_databasename WHERE id = 1
    ) UNION ALL (
        SELECT tail.* FROM unnest(group_keys) AS input (key), LATERAL (
            SELECT id, message_id, group_key, CASE WHEN (
                SELECT joins FROM groupqueue_outbox_keptmessage
                WHERE queue_key = queue_digest AND group_key = key ORDER BY joins DESC LIMIT 1
            ) > place THEN -4 ELSE -2 END, place
            FROM groupqueue_outbox_keptmessage
            WHERE queue_key = queue_digest AND group_key = key ORDER BY previous DESC LIMIT 1
        ) AS tail
    ) UNION ALL (
        SELECT 0, value, '', -3, 0 FROM groupqueue_outbox_queuestate
        WHERE name_key = origin_digest AND queue_key = queue_digest
    );
END $$
"""
FIND_LANGUAGE = (
    "SELECT 1 FROM pg_language WHERE lanname = 'plpgsql' AND has_language_privilege(oid, 'USAGE')"
)


def create(_apps: Any, editor: Any) -> None:
    """Create the function if the role may use PL/pgSQL. Without it, publishers use plain SQL."""
    if editor.connection.vendor != "postgresql":
        return
    with editor.connection.cursor() as cursor:
        cursor.execute(FIND_LANGUAGE)
        has_language = cursor.fetchone() is not None
    if has_language:
        editor.execute(CREATE, None)


def drop(_apps: Any, editor: Any) -> None:
    """Drop the function."""
    if editor.connection.vendor == "postgresql":
        editor.execute("DROP FUNCTION IF EXISTS groupqueue_outbox_list_groups", None)


class Migration(migrations.Migration):
    dependencies = (("groupqueue_outbox", "0005_waiting_indexes"),)

    operations = (migrations.RunPython(create, drop, hints={"model_name": "outgoingmessage"}),)
