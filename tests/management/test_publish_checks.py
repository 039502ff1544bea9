"""Tests for the warnings, size limits and column matching of `publish --file`."""

from __future__ import annotations

import io
import json
import os
import tracemalloc
import zipfile
from dataclasses import dataclass

import pydantic
import pytest

import groupqueue
from groupqueue import DeadLetterFilter, Delivery, get_queue, handler, registry
from groupqueue.exceptions import InvalidArgument
from groupqueue.management.subcommands.publish import command, deduplication
from groupqueue.management.subcommands.publish.incremental_readers import ArrayReader
from groupqueue.reports.dead_letter_export import export_dead_letters
from tests.management.conftest import run_cli
from tests.management.file_publisher import publish
from tests.table_rows import row


@dataclass
class Order:
    number: str
    customer: str


@dataclass
class Payment:
    number: str
    cents: int
    tags: list[str]
    is_paid: bool | None = None


class StrictPayment(pydantic.BaseModel, strict=True):
    number: str
    cents: int
    tags: list[str]
    is_paid: bool | None = None


@pytest.mark.parametrize("payload_type", [Payment, StrictPayment])
def test_rejected_csv_names_the_columns_that_need_as_json(
    helper, tmp_path, monkeypatch, payload_type
):
    monkeypatch.setattr(registry, "_handlers", {})

    def handle(delivery): ...

    handle.__annotations__ = {"delivery": Delivery[payload_type]}
    handler("orders")(handle)
    path = tmp_path / "orders.csv"
    path.write_text("number,Cents,tags,is_paid\n17,250,[],\n")
    needed = ["--as-json", "cents", "--as-json", "tags", "--as-json", "is_paid"]

    for options in ([], ["--dry-run"], ["--skip-refused"], ["--json"]):
        with row(options):
            assert f"Add {' '.join(needed)}" in publish(path, *options).error
    assert f"Add {' '.join(needed[2:])}" in publish(path, *needed[:2]).error
    assert publish(path, *needed).code == 0

    for name, content in [
        ("a.csv", "number,total\n17,1"),
        ("a.json", '{"number":"1","cents":"2"}'),
    ]:
        with row(content):
            (tmp_path / name).write_text(content)
            error = publish(tmp_path / name).error
            assert "not a valid" in error
            assert "--as-json" not in error


def test_json_may_be_in_a_code_fence(helper, tmp_path):
    path = tmp_path / "orders.json"
    for text, count in [
        ('{"number": 1}\n{"number": 2}', 2),
        ('[\n{"number": 3},\n{"number": "```"}\n]', 2),
        ('[{"number": 4}]', 1),
        ('{\n"number": 5\n}', 1),
    ]:
        with row(text):
            path.write_bytes(f"```json\r\n{text}\r\n```\r\n".encode())
            assert publish(path).stdout.startswith(f"published {count} message")


def test_export_of_dead_letters_causes_a_warning(helper, tmp_path):
    path, queue = tmp_path / "dead.jsonl", get_queue()
    queue.skip("order-1", groupqueue.publish("orders.paid", {"number": 1}, group="order-1"))
    path.write_text("".join(export_dead_letters(queue, DeadLetterFilter(), with_payloads=True)))

    for options in ([], ["--dry-run"]):
        result = run_cli("publish", "orders.paid", "--file", path, "--group", "all", *options)
        assert "`redrive`" in result.stderr


def test_suspicious_csv_rows_are_reported_with_line_numbers(helper, tmp_path):
    path = tmp_path / "orders.csv"
    for rows, lines in [
        ("17,1,2\n18,1,2\n19,12", [4]),
        ("17,1,2\n18,1\n19,12", []),
        ("17,1,2\n18,1,2\n19,12,", []),
        ("-,-,EUR\n17,1,2\n18,1,2", [2]),
        ("id,,EUR\n17,1,2\n18,1,2", [2]),
        ("17.0,1,2\n18,1,2.0\n1.2E+15,1,2\n-,1,2", [2, 4, 5]),
        ("17,1,2\nNaN,1,2\n#N/A,1,2\nNULL,1,2\n#REF!,1,2\nnancy,1,2", [3, 4, 5, 6]),
        ("17.0,1,2\n" * 30 + "19,12", [*range(2, 22), 32]),
    ]:
        with row(rows):
            path.write_text(f"number,items,total\n{rows}")
            result = publish(path, "--json")
            assert result.code == 0
            assert [item["line"] for item in result.document.get("warnings", ())] == lines
            assert all(f"line {line}:" in result.stderr for line in lines)


def test_suspicious_group_fields_are_reported_in_json_files(helper, tmp_path):
    path = tmp_path / "orders.json"
    path.write_text(json.dumps([{"number": 17}, *[{"number": "17.0"}] * 22]))

    result = publish(path, "--json")

    assert "item 2:" in result.stderr
    assert (len(result.document["warnings"]), result.document["warnings_omitted"]) == (20, 2)


def test_invalid_json_error_does_not_repeat_the_line_number(helper, tmp_path):
    path = tmp_path / "orders.jsonl"
    path.write_text('{"number": 17}\n{"number" 18}\n')

    [rejected] = publish(path, "--json").document["refused"]

    assert rejected["line"] == 2
    assert "line" not in rejected["why"]
    assert "column 11" in rejected["why"]


def test_file_can_be_a_pipe(helper):
    reader, writer = os.pipe()
    os.write(writer, b'{"number": 17}\n')
    os.close(writer)
    try:
        assert publish(f"/dev/fd/{reader}").code == 0
    finally:
        os.close(reader)
    assert helper.waiting("order-17") == [{"number": 17}]


def test_columns_match_regardless_of_case(helper, tmp_path, monkeypatch):
    path = tmp_path / "orders.csv"
    path.write_text("Number,NUMBER\n17,18\n")
    assert "Number, NUMBER" in publish(path).error

    monkeypatch.setattr(registry, "_handlers", {})

    @handler("orders")
    def handle(delivery: Delivery[Order]) -> None: ...

    path.write_text("NUMBER,Customer,Total,Note\n17,Ann,3,x\n")
    assert publish(path, "--as-json", "total").code == 0
    assert helper.waiting("order-17") == [
        {"number": "17", "customer": "Ann", "total": 3, "Note": "x"}
    ]


def test_format_option_accepts_json_and_jsonl(helper, tmp_path):
    path = tmp_path / "orders.txt"
    for name, content in [("jsonl", "%s\n"), ("json", "[%s]"), ("json", "%s")]:
        path.write_text(content % '{"number": 17}')
        assert publish(path, "--format", name).code == 0
    assert helper.waiting("order-17") == [{"number": 17}] * 3


def test_spreadsheet_file_is_detected(helper, tmp_path):
    with zipfile.ZipFile(tmp_path / "orders.xlsx", "w") as archive:
        archive.writestr("xl/workbook.xml", "")
    assert "CSV UTF-8" in publish(tmp_path / "orders.xlsx").error


@pytest.mark.long
def test_oversized_record_is_rejected_without_being_loaded(helper, tmp_path, settings):
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"MAX_PAYLOAD_BYTES": 999}}
    size = 20 * 2**20
    for name, start, where in [
        ("a.jsonl", '{"number": 1}\n{"number": "', "line 2"),
        ("a.json", '[{"number": 1}, "', "item 2"),
        ("a.json", '{\n"number": "', "object"),
        ("a.csv", "number,text\n1,", "line 2"),
        ("a.csv", "number,text\n" + "1,a\n" * 200, "line 202"),
    ]:
        path = tmp_path / name
        path.write_text(start + "x" * size)
        tracemalloc.start()
        try:
            error = publish(path).error
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            path.unlink()
        assert where in error
        assert "MAX_PAYLOAD_BYTES" in error
        assert peak < size


@pytest.mark.long
@pytest.mark.extended
def test_memory_does_not_grow_with_groups_or_invalid_lines(helper, tmp_path, monkeypatch):
    monkeypatch.setattr(command, "MAX_GROUPS_COUNTED", 10)
    monkeypatch.setattr(deduplication, "KEYS_PER_CALL", 10)
    path, peaks = tmp_path / "a.jsonl", []
    for count in (20, 300, 1500):  # The first run fills caches.
        path.write_text("".join(f'{{"number": {n}}}\n{{"other": {n}}}\n' for n in range(count)))
        tracemalloc.start()
        try:
            result = publish(path, "--skip-refused", "--dry-run")
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
        assert f"{count:,} messages in more than 10 groups" in result.stdout

    assert peaks[2] - peaks[1] < 80_000
    refused = publish(path, "--json").document["refused"]
    assert [entry["line"] for entry in refused] == list(range(2, 3001, 2))


def test_array_is_read_across_buffer_boundaries():
    items = [123456, "a,]", {"b": [1]}, None, 1.5e10] * 5
    for max_length in range(14, 30):
        text = io.StringIO(" " * 40 + json.dumps(items) + "\n")
        assert list(ArrayReader(text, max_length)) == items
    for content in ("", "[", "[1", "[1,]", "[1 2]", "[,1]", "[1]]"):
        with row(content), pytest.raises(InvalidArgument):
            list(ArrayReader(io.StringIO(content), 20))
