"""Tests for the `publish` subcommand."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest

from groupqueue import Delivery, handler, registry
from groupqueue.exceptions import ServerUnavailable
from groupqueue.management.subcommands.publish import command
from tests.management.conftest import QueueHelper, Terminal, run_cli
from tests.management.file_publisher import publish
from tests.table_rows import row

ORDERS = ("number,customer,total\n", "17,Jörg,9.50\n", '18,"Ann, Lee",12\n', "17,Jörg,3\n")
EXPECTED = [
    ("order-17", {"number": "17", "customer": "Jörg", "total": "9.50"}),
    ("order-18", {"number": "18", "customer": "Ann, Lee", "total": "12"}),
    ("order-17", {"number": "17", "customer": "Jörg", "total": "3"}),
]
PLAIN = "".join(ORDERS)
SEMICOLONS = PLAIN.replace('"Ann, Lee"', "Ann# Lee").replace(",", ";").replace("#", ",")


def stored(helper: QueueHelper) -> list[tuple[str, Any]]:
    """Return (group, payload) for all stored messages."""
    return [(f"order-{n}", payload) for n in (17, 18) for payload in helper.waiting(f"order-{n}")]


def test_csv_files_with_different_delimiters_and_encodings_are_published(
    helper: QueueHelper, tmp_path: Path
) -> None:
    variants: dict[str, bytes | tuple[bytes, str, str]] = {
        "plain": PLAIN.encode(),
        "Excel, UTF-8": PLAIN.replace("\n", "\r\n").encode("utf-8-sig"),
        "Excel, German locale": (SEMICOLONS.encode("cp1252"), "--encoding", "cp1252"),
        "Excel, Unicode text": PLAIN.replace('"Ann, Lee"', "Ann# Lee")
        .replace(",", "\t")
        .replace("#", ",")
        .encode("utf-16"),
        "with a sep= line": f"sep=;\n{SEMICOLONS}".encode(),
        "with a title and empty rows": f"Orders of March;;;\n;;;\n{SEMICOLONS}\n;;;\n".encode(),
        "with a full-width title": f"Orders;March;by Ann\n{SEMICOLONS}".encode(),
        "with spaces": PLAIN.replace("17,", " 17 ,").encode(),
        "with spaces before quotes": PLAIN.replace(',"', ', "').encode(),
        "in Markdown": f"```csv\n{PLAIN}```\n".encode(),
        "with a pandas index": "".join(
            f"{n or ''},{line}" for n, line in enumerate(ORDERS)
        ).encode(),
        "with pipes": (SEMICOLONS.replace(";", "|").encode(), "--delimiter", "|"),
        "with tabs": (SEMICOLONS.replace(";", "\t").encode(), "--delimiter", "tab"),
        "with CR line endings": PLAIN.replace("\n", "\r").encode(),
    }
    path = tmp_path / "orders.csv"
    for variant, data in variants.items():
        content, *options = data if isinstance(data, tuple) else (data,)
        with row(variant):
            helper.client.flushdb()
            path.write_bytes(content)

            result = publish(path, *options)

            assert result.stdout == "published 3 messages in 2 groups\n"
            assert stored(helper) == [EXPECTED[0], EXPECTED[2], EXPECTED[1]]


def test_json_lines_and_json_columns_keep_types(helper: QueueHelper, tmp_path: Path) -> None:
    lines, table = tmp_path / "orders.jsonl", tmp_path / "orders.csv"
    lines.write_text('{"number": 17, "paid": true}\n\n{"number": 18, "paid": null}\n')
    table.write_text("number,paid\n17,true\n18,\n")

    assert publish(lines).code == 0
    assert publish(table, "--as-json", "number", "--as-json", "paid").code == 0

    assert stored(helper) == [
        *[("order-17", {"number": 17, "paid": True})] * 2,
        *[("order-18", {"number": 18, "paid": None})] * 2,
    ]


def test_invalid_lines_are_reported_before_publishing(
    helper: QueueHelper, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("msgspec")
    monkeypatch.setattr(registry, "_handlers", {})

    @handler("orders")
    def typed(delivery: Delivery[dict[str, str]]) -> None: ...

    path = tmp_path / "orders.jsonl"
    path.write_text('{"number": "17"}\n{"number": ""}\n{"number": "18"\n[1]\n{"number": 19}\n')

    result = publish(path)

    assert result.code == 1
    assert stored(helper) == []
    errors = result.error.splitlines()
    assert [line.partition(": ")[0] for line in errors[:-1]] == [f"line {n}" for n in (2, 3, 4, 5)]
    assert "got ''" in errors[0]
    assert "invalid JSON" in errors[1]
    assert "order-{number}" in errors[2]
    assert "Expected `str`, got `int`" in errors[3]
    assert "rejected lines: 4" in publish(path, "--skip-refused").stdout
    assert stored(helper) == [("order-17", {"number": "17"})]


def test_value_in_unnamed_column_is_rejected(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    path.write_text("number;name;\n17;Ann;late\n18;Bob;ok\n")

    result = publish(path)

    assert (result.code, stored(helper)) == (1, [])
    assert "line 2: column 3" in result.error


def test_malformed_csv_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    for content, expected in [
        (SEMICOLONS.encode("cp1252"), "line 2 .*utf-8.*--encoding cp1252"),
        (b"a,a\n1,2\n", "line 1 .*duplicate column 'a'"),
        (b"a;b,c\n1;2,3\n", "--delimiter"),
        (b"\n\n", "no header"),
        (b'number,b\n1,2\n3,"4\n5,6\n', "line 3: invalid CSV"),
        (b"number,b\n1,2\n3,4\n1,2,3\n", "line 4: column 3"),
        (b"number,b\n1,2,3\n", "line 2: column 3"),
        (b"number,b\n", "nothing to publish .*line 1: number, b"),
        (b"number,b\n1,2\nnumber,b\n3,4\n", "line 3: repeated header"),
        ("number,b\n1,2\n".encode("utf-8-sig") * 2, "line 3: repeated header"),
        (b"1,2\nnumber,b\n3,4\n", "--header-line"),
        (b"Sorted by,number\nnumber,b,c\nx,y,z\n", "line 1 or line 2"),
    ]:
        with row(expected):
            path.write_bytes(content)
            result = publish(path)
            assert result.code
            with pytest.raises(AssertionError, match=expected):
                raise AssertionError(result.error)


def test_interrupted_run_resumes_without_duplicates(
    helper: QueueHelper, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, send = tmp_path / "orders.csv", command.publish_and_count_duplicates
    path.write_text("number,n\n" + "".join(f"17,{n}\n" for n in range(7)))
    monkeypatch.setattr(command, "BATCH_SIZE", 3)
    sent = []

    def lose_the_second_reply(messages: list[Any], **options: Any) -> int:
        sent.append(send(messages, **options))
        if len(sent) == 2:
            raise ServerUnavailable("no answer")
        return sent[-1]

    monkeypatch.setattr(command, "publish_and_count_duplicates", lose_the_second_reply)

    interrupted = publish(path)
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    again = publish(path)

    assert terminal.getvalue().endswith("\x1b[K6 of 7 messages\r\x1b[K7 of 7 messages\r\x1b[K")

    assert interrupted.code == 1
    assert "line 5: no answer" in interrupted.error
    assert "published 1 " in again.stdout
    assert "skipped 6 " in again.stdout
    assert [payload["n"] for payload in helper.waiting("order-17")] == list("0123456")
    assert publish(path, "--run", "two", "--json").document["published"] == 7


def test_publishing_a_corrected_file_sends_only_the_lines_rejected_earlier(
    helper: QueueHelper, tmp_path: Path
) -> None:
    path = tmp_path / "orders.csv"

    def save(spec: str) -> None:
        lines = [",refused" if char == "?" else f"17,{char}" for char in spec]
        path.write_text("\n".join(["number,n", *lines]))

    for versions, expected in [
        (["abc", "abc"], "abc"),
        (["a?a", "a?a", "aba", "aba", "a?a"], "aab"),
        (["?a??b", "xa?b", "xaab"], "abxa"),
        (["a?b", "c?d", "axb", "cyd"], "abcdxy"),
        # These inputs are treated as new files rather than as corrected versions.
        (["ab", "ac"], "abac"),
        (["a?b", "axc"], "abaxc"),
        (["a?b", "axbc"], "abaxbc"),
    ]:
        with row(str(versions)):
            helper.client.flushdb()
            for version in versions:
                save(version)
                dry_run = publish(path, "--skip-refused", "--dry-run").stdout
                count = publish(path, "--skip-refused").stdout.split()[1]
                assert f"would publish {count} " in dry_run
            assert "".join(payload["n"] for payload in helper.waiting("order-17")) == expected
            assert not helper.queue.check_integrity().faults


def test_ambiguous_header_requires_header_line_option(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    command = ("publish", "orders", "--group", "all", "--file", path)
    for content, line in [
        ("Orders, March\nname,total\nAnn,9.50\n", 2),
        ("Orders,2026\nby,Bob\nname,total\nAnn,9.50\n", 3),
        ("Orders, March\n\nname,total\nAnn,much\n", 3),
    ]:
        with row(content):
            path.write_text(content)
            assert f"line 1 or line {line}" in run_cli(*command).error
            assert run_cli(*command, "--header-line", str(line)).code == 0
    assert [payload["name"] for payload in helper.waiting("all")] == ["Ann"] * 3
    assert "line 9" in run_cli(*command, "--header-line", "9").error


def test_csv_header_line_is_detected_automatically(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "people.csv"
    for content in ("name,city\nAnn,Paris", "People\nname,city\nAnn,Rome", "name,2025\nAnn,7"):
        path.write_text(content)
        assert run_cli("publish", "people", "--group", "all", "--file", path).code == 0
    assert [payload["name"] for payload in helper.waiting("all")] == ["Ann"] * 3


def test_invalid_headers_and_options_are_rejected(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    command = ("publish", "orders", "--group", "all", "--file", path)
    for content, expected, *options in [
        ("order,name\n1,Ann,call\n2,Bo,x\n3,Cy", "line 2: column 3"),
        ("order,amount\n1,12,50\n2,13,75\n3,14,00", "line 2: column 3"),
        ("1,Ann\n2,Bo", "--header-line"),
        ("Ann,1\nBo,2", "--header-line"),
        ("n\n1", "at least 1 second", "--remember", "0"),
        ("n\n1", "encoding 'hex'", "--encoding", "hex"),
    ]:
        with row(f"{content} {options}"):
            path.write_text(content)
            assert expected in run_cli(*command, *options).error
    path.write_text('Orders\norder, name\n1, "Smith, J"\n2, "Doe, K"')
    run_cli(*command)
    assert [payload["name"] for payload in helper.waiting("all")] == ["Smith, J", "Doe, K"]


@pytest.mark.usefixtures("helper")
def test_messages_already_published_by_a_concurrent_run_are_counted_as_duplicates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, send = tmp_path / "orders.csv", command.publish_and_count_duplicates
    path.write_text(PLAIN)

    def publish_twice(messages: list[Any], **options: Any) -> int:
        send(messages, **options)
        return send(messages, **options)

    monkeypatch.setattr(command, "publish_and_count_duplicates", publish_twice)

    document = publish(path, "--json").document
    assert (document["published"], document["published_before"]) == (0, 3)


def test_each_item_of_json_array_is_published(helper: QueueHelper, tmp_path: Path) -> None:
    for name, content, options, expected in [
        ("a.json", "[1, 2]\n", (), [1, 2]),
        ("a", "[1,\n 2]", (), [1, 2]),
        ("a", "[1, 2]", ("--format", "array"), [1, 2]),
        ("a.jsonl", "[1, 2]", (), [[1, 2]]),
        ("a.json", "[1, 2]", ("--format", "lines"), [[1, 2]]),
        ("a.json", '{\n "a": [\n1\n]\n}\n', (), [{"a": [1]}]),
        ("a.json", "[1]\n[2]", (), [[1], [2]]),
        ("a.json", "[\n1,\n2\n", ("--skip-refused",), []),
    ]:
        with row(f"{name} {content} {options}"):
            helper.client.flushdb()
            (tmp_path / name).write_text(content)
            run_cli("publish", "orders", "--group", "all", "--file", tmp_path / name, *options)
            assert helper.waiting("all") == expected
    (tmp_path / "a.json").write_text('[{"number": 17}, {}]')
    assert publish(tmp_path / "a.json").error.startswith("item 2: ")


def test_dry_run_publishes_nothing(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    path.write_text(f"Orders\n{SEMICOLONS}")

    result = publish(path, "--dry-run")

    input_format, counts, first = result.stdout.splitlines()
    for value in ("utf-8", "';'", "line 2", "number, customer, total"):
        assert value in input_format
    assert "3 messages in 2 groups" in counts
    assert "order-17" in first
    assert '{"number": "17", "customer": "Jörg", "total": "9.50"}' in first
    assert helper.client.keys("*") == []


def test_payloads_can_be_published_from_an_argument_or_stdin(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = run_cli("publish", "orders", '{"number": 17}', "--group", "order-17")

    [message] = helper.queue.peek("order-17").messages
    assert result.stdout == f"published message {message.id}\n"
    assert message.payload == {"number": 17}
    for invalid in (["{'number': 17}"], [], ["1", "--file", "x"]):
        assert run_cli("publish", "orders", *invalid, "--group", "order-17").code == 2
    result = run_cli("publish", "orders", "--no-group", "--file", "x", "--delimiter", ";;")
    assert "';;'" in result.error
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"[1]\n[2]\n")))
    assert run_cli("publish", "orders", "--file", "-", "--no-group").code == 0
    assert sum(tier.messages for tier in helper.queue.snapshot().tiers) == 3
