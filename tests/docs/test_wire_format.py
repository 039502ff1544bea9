"""Publish with the exported script, as a program in another language would."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from groupqueue.queues import get_queue
from groupqueue.transport.scripts import exported
from support.servers import Server
from tests.markdown import DOCS, ROOT, blocks
from tests.table_rows import row


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="requires redis-cli")
def test_message_can_be_published_with_redis_cli(
    default_server: Server, default_client: redis.Redis, tmp_path: Path
) -> None:
    [block] = blocks((DOCS / "how-to/other-languages.md").read_text(), "sh")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "python").symlink_to(sys.executable)
    environment = os.environ | {
        "PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join([str(ROOT), *filter(None, sys.path)]),
        "REDIS_URL": default_server.url,
    }

    for number in (1, 2):
        result = subprocess.run(
            ["sh", "-euc", block.text],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        )
        assert result.stdout.split() == ["ok", "1" if number == 1 else "0"]

    first, second = get_queue().peek("order-17").messages
    assert first.topic == second.topic == "orders.paid"
    assert first.payload == second.payload == {"order": 17}
    assert first.id < second.id
    assert get_queue().check_integrity().faults == ()


def test_nothing_is_stored_if_arguments_are_invalid(default_client: redis.Redis) -> None:
    body = '["t",1]'
    valid = ["me", "1", "fair", "04", "g", "a" * 32, body, "", "b" * 32, body, "h", "c" * 32, body]
    invalid = {
        0: [""],
        1: ["", "one", "1.5", "9" * 19],
        2: ["back"],
        3: ["", "0", "05", "000"],
        4: ["", "h", "g" * 513],
        8: ["019b5a3c-0000-7000-8000-000000000000", "z" * 32, "a" * 32],
    }
    invalid_calls = [
        [*valid[:index], value, *valid[index + 1 :]]
        for index in invalid
        for value in invalid[index]
    ]
    for arguments in [[], valid[:4], valid[:-1], *invalid_calls]:
        with row(str(arguments)), pytest.raises(redis.ResponseError, match=r"^ARGUMENTS "):
            default_client.eval(exported(), 1, "gq:{default:0}", *arguments)

    assert default_client.keys("*") == []
    assert default_client.eval(exported(), 1, "gq:{default:0}", *valid) == [b"ok", 2]
