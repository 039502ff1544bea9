"""Does `publish` make the same messages of a file however people have saved it, and each once?"""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest

from groupqueue import Delivery, handler, handlers
from groupqueue.exceptions import ServerUnavailable
from groupqueue.management.subcommands.publish import command
from tests.management.conftest import CommandResult, QueueHelper, Terminal, run_cli
from tests.table_rows import row

ORDERS = ("number,customer,total\n", "17,Jörg,9.50\n", '18,"Ann, Lee",12\n', "17,Jörg,3\n")
READ = [
    ("order-17", {"number": "17", "customer": "Jörg", "total": "9.50"}),
    ("order-18", {"number": "18", "customer": "Ann, Lee", "total": "12"}),
    ("order-17", {"number": "17", "customer": "Jörg", "total": "3"}),
]
PLAIN = "".join(ORDERS)
SEMICOLONS = PLAIN.replace('"Ann, Lee"', "Ann# Lee").replace(",", ";").replace("#", ",")


def publish(path: Path, *options: str) -> CommandResult:
    return run_cli("publish", "orders", "--group", "order-{number}", "--file", path, *options)


def stored(helper: QueueHelper) -> list[tuple[str, Any]]:
    """Return group and payload of all messages, by group."""
    return [(f"order-{n}", each) for n in (17, 18) for each in helper.waiting(f"order-{n}")]


def test_a_table_is_read_however_people_have_saved_it(helper: QueueHelper, tmp_path: Path) -> None:
    saved: dict[str, bytes | tuple[bytes, str, str]] = {
        "plain": PLAIN.encode(),
        "by Excel in UTF-8": PLAIN.replace("\n", "\r\n").encode("utf-8-sig"),
        "by a German Excel": (SEMICOLONS.encode("cp1252"), "--encoding", "cp1252"),
        "as Unicode text": PLAIN.replace('"Ann, Lee"', "Ann# Lee")
        .replace(",", "\t")
        .replace("#", ",")
        .encode("utf-16"),
        "with its separator": f"sep=;\n{SEMICOLONS}".encode(),
        "with a title and empty rows": f"Orders of March;;;\n;;;\n{SEMICOLONS}\n;;;\n".encode(),
        "with a title as wide as it": f"Orders;March;by Ann\n{SEMICOLONS}".encode(),
        "with spaces": PLAIN.replace("17,", " 17 ,").encode(),
        "with spaces before quotes": PLAIN.replace(',"', ', "').encode(),
        "in Markdown": f"```csv\n{PLAIN}```\n".encode(),
        "by pandas": "".join(f"{n or ''},{line}" for n, line in enumerate(ORDERS)).encode(),
        "with bars": (SEMICOLONS.replace(";", "|").encode(), "--delimiter", "|"),
        "with tabs": (SEMICOLONS.replace(";", "\t").encode(), "--delimiter", "tab"),
        "on an old Mac": PLAIN.replace("\n", "\r").encode(),
    }
    path = tmp_path / "orders.csv"
    for way, written in saved.items():
        content, *options = written if isinstance(written, tuple) else (written,)
        with row(way):
            helper.client.flushdb()
            path.write_bytes(content)

            said = publish(path, *options)

            assert said.stdout == "published 3 messages in 2 groups\n"
            assert stored(helper) == [READ[0], READ[2], READ[1]]


def test_json_lines_keep_their_values_and_columns_can_have_them_too(
    helper: QueueHelper, tmp_path: Path
) -> None:
    lines, table = tmp_path / "orders.jsonl", tmp_path / "orders.csv"
    lines.write_text('{"number": 17, "paid": true}\n\n{"number": 18, "paid": null}\n')
    table.write_text("number,paid\n17,true\n18,\n")

    assert publish(lines).code == 0
    assert publish(table, "--as-json", "number", "--as-json", "paid").code == 0

    assert stored(helper) == [
        *[("order-17", {"number": 17, "paid": True})] * 2,
        *[("order-18", {"number": 18, "paid": None})] * 2,
    ]


def test_lines_that_cannot_be_published_are_named_before_any_other_is(
    helper: QueueHelper, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("msgspec")
    monkeypatch.setattr(handlers, "_handlers", {})

    @handler("orders")
    def typed(delivery: Delivery[dict[str, str]]) -> None: ...

    path = tmp_path / "orders.jsonl"
    path.write_text('{"number": "17"}\n{"number": ""}\n{"number": "18"\n[1]\n{"number": 19}\n')

    said = publish(path)

    assert said.code == 1
    assert stored(helper) == []
    refused = said.error.splitlines()
    assert [line.partition(": ")[0] for line in refused[:-1]] == [f"line {n}" for n in (2, 3, 4, 5)]
    assert "cannot be named after ''" in refused[0]
    assert "it is no JSON" in refused[1]
    assert "cannot be filled in" in refused[2]
    assert "Expected `str`, got `int`" in refused[3]
    assert publish(path, "--skip-refused").stdout.endswith("; 4 lines were refused\n")
    assert stored(helper) == [("order-17", {"number": "17"})]


def test_what_stands_in_a_column_without_a_name_is_refused_and_not_taken_for_the_header(
    helper: QueueHelper, tmp_path: Path
) -> None:
    path = tmp_path / "orders.csv"
    path.write_text("number;name;\n17;Ann;late\n18;Bob;ok\n")

    said = publish(path)

    assert (said.code, stored(helper)) == (1, [])
    assert "line 2: its cell 3 is in no column of the header" in said.error


def test_a_table_that_cannot_be_told_is_refused_with_what_to_do(tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    for content, told in [
        (SEMICOLONS.encode("cp1252"), "line 2 is not utf-8: .*--encoding cp1252"),
        (b"a,a\n1,2\n", "line 1 names two columns 'a'"),
        (b"a;b,c\n1;2,3\n", "say --delimiter"),
        (b"\n\n", "no line names the columns"),
        (b'number,b\n1,2\n3,"4\n5,6\n', "line 3: its quotation marks"),
        (b"number,b\n1,2\n3,4\n1,2,3\n", "line 4: its cell 3 is in no column"),
        (b"number,b\n1,2,3\n", "line 2: its cell 3 is in no column"),
        (b"number,b\n", "nothing to publish in a table .* line 1 names number, b"),
        (b"number,b\n1,2\nnumber,b\n3,4\n", "line 3: it repeats the header"),
        ("number,b\n1,2\n".encode("utf-8-sig") * 2, "line 3: it repeats the header"),
        (b"1,2\nnumber,b\n3,4\n", "--header-line"),
        (b"Sorted by,number\nnumber,b,c\nx,y,z\n", "line 1 or line 2"),
    ]:
        with row(told):
            path.write_bytes(content)
            said = publish(path)
            assert said.code
            with pytest.raises(AssertionError, match=told):
                raise AssertionError(said.error)


def test_a_run_that_broke_off_is_repeated_without_doubling_anything(
    helper: QueueHelper, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, send = tmp_path / "orders.csv", command.publish_and_count_duplicates
    path.write_text("number,n\n" + "".join(f"17,{n}\n" for n in range(7)))
    monkeypatch.setattr(command, "MESSAGES_AT_ONCE", 3)
    sent = []

    def lose_the_second_reply(messages: list[Any], **options: Any) -> int:
        sent.append(send(messages, **options))
        if len(sent) == 2:
            raise ServerUnavailable("no answer")
        return sent[-1]

    monkeypatch.setattr(command, "publish_and_count_duplicates", lose_the_second_reply)

    broken = publish(path)
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    again = publish(path)

    assert terminal.getvalue().endswith("\x1b[K6 of 7 messages\r\x1b[K7 of 7 messages\r\x1b[K")

    assert broken.code == 1
    assert broken.error.startswith("broke off at line 5: no answer\nRun the same command again")
    assert again.stdout.startswith("published 1 messages in 1 groups; 6 were published before")
    assert [payload["n"] for payload in helper.waiting("order-17")] == list("0123456")
    assert publish(path, "--run", "two").stdout == "published 7 messages in 1 groups\n"


def test_a_mended_file_adds_only_what_was_refused_and_a_dry_run_knows_it(
    helper: QueueHelper, tmp_path: Path
) -> None:
    path = tmp_path / "orders.csv"

    def save(letters: str) -> None:
        lines = [",refused" if each == "?" else f"17,{each}" for each in letters]
        path.write_text("\n".join(["number,n", *lines]))

    for versions, expected in [
        (["abc", "abc"], "abc"),
        (["a?a", "a?a", "aba", "aba", "a?a"], "aab"),
        (["?a??b", "xa?b", "xaab"], "abxa"),
        (["a?b", "c?d", "axb", "cyd"], "abcdxy"),
        # These are other files.
        (["ab", "ac"], "abac"),
        (["a?b", "axc"], "abaxc"),
        (["a?b", "axbc"], "abaxbc"),
    ]:
        with row(str(versions)):
            helper.client.flushdb()
            for version in versions:
                save(version)
                foreseen = publish(path, "--skip-refused", "--dry-run").stdout
                count = publish(path, "--skip-refused").stdout.split()[1]
                assert f"would publish {count} messages" in foreseen
            assert "".join(each["n"] for each in helper.waiting("order-17")) == expected
            assert not helper.queue.audit().faults


def test_a_title_that_may_be_the_header_is_asked_about(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    command = ("publish", "orders", "--group", "all", "--file", path)
    for content, line in [
        ("Orders, March\nname,total\nAnn,9.50\n", 2),
        ("Orders,2026\nby,Bob\nname,total\nAnn,9.50\n", 3),
        ("Orders, March\n\nname,total\nAnn,much\n", 3),
    ]:
        with row(content):
            path.write_text(content)
            assert f"line 1 or line {line} may name the columns" in run_cli(*command).error
            assert run_cli(*command, "--header-line", str(line)).code == 0
    assert [payload["name"] for payload in helper.waiting("all")] == ["Ann"] * 3
    assert "line 9 names no columns" in run_cli(*command, "--header-line", "9").error


def test_the_first_row_of_a_plain_table_is_its_header(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "people.csv"
    for content in ("name,city\nAnn,Paris", "People\nname,city\nAnn,Rome", "name,2025\nAnn,7"):
        path.write_text(content)
        assert run_cli("publish", "people", "--group", "all", "--file", path).code == 0
    assert [payload["name"] for payload in helper.waiting("all")] == ["Ann"] * 3


def test_a_doubtful_header_is_asked_for_and_wrong_options_are_named(
    helper: QueueHelper, tmp_path: Path
) -> None:
    path = tmp_path / "orders.csv"
    command = ("publish", "orders", "--group", "all", "--file", path)
    for content, told, *options in [
        ("order,name\n1,Ann,call\n2,Bo,x\n3,Cy", "line 2: its cell 3"),
        ("order,amount\n1,12,50\n2,13,75\n3,14,00", "line 2: its cell 3"),
        ("1,Ann\n2,Bo", "--header-line"),
        ("Ann,1\nBo,2", "--header-line"),
        ("n\n1", "less than a second", "--remember", "0"),
        ("n\n1", "'hex' is no encoding", "--encoding", "hex"),
    ]:
        with row(f"{content} {options}"):
            path.write_text(content)
            assert told in run_cli(*command, *options).error
    path.write_text('Orders\norder, name\n1, "Smith, J"\n2, "Doe, K"')
    run_cli(*command)
    assert [payload["name"] for payload in helper.waiting("all")] == ["Smith, J", "Doe, K"]


@pytest.mark.usefixtures("helper")
def test_a_run_does_not_count_what_another_has_published_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, send = tmp_path / "orders.csv", command.publish_and_count_duplicates
    path.write_text(PLAIN)

    def come_second(messages: list[Any], **options: Any) -> int:
        send(messages, **options)
        return send(messages, **options)

    monkeypatch.setattr(command, "publish_and_count_duplicates", come_second)

    assert publish(path).stdout.startswith("published 0 messages in 2 groups; 3 were published")


def test_a_file_that_is_one_array_has_a_message_per_item(
    helper: QueueHelper, tmp_path: Path
) -> None:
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


def test_a_dry_run_tells_how_a_file_is_read_and_publishes_nothing(
    helper: QueueHelper, tmp_path: Path
) -> None:
    path = tmp_path / "orders.csv"
    path.write_text(f"Orders\n{SEMICOLONS}")

    said = publish(path, "--dry-run")

    assert said.stdout.splitlines() == [
        "a table in utf-8 with ';'; line 2 names number, customer, total",
        "would publish 3 messages in 2 groups",
        'the first one in group order-17: {"number": "17", "customer": "Jörg", "total": "9.50"}',
    ]
    assert helper.client.keys("*") == []


def test_one_payload_is_published_from_the_command_line(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = run_cli("publish", "orders", '{"number": 17}', "--group", "order-17")

    [message] = helper.queue.peek("order-17").messages
    assert said.stdout == f"published message {message.id}\n"
    assert message.payload == {"number": 17}
    for wrong in (["{'number': 17}"], [], ["1", "--file", "x"]):
        assert run_cli("publish", "orders", *wrong, "--group", "order-17").code == 2
    said = run_cli("publish", "orders", "--no-group", "--file", "x", "--delimiter", ";;")
    assert "';;' is neither one character such as ; nor tab" in said.error
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"[1]\n[2]\n")))
    assert run_cli("publish", "orders", "--file", "-", "--no-group").code == 0
    assert sum(tier.messages for tier in helper.queue.snapshot().tiers) == 3
