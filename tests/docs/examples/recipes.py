"""Check that each recipe does what its page says."""

import hmac
import json
from unittest import mock

import pytest
from albums.models import Photo
from albums.tasks import create_album, record_failures, resize
from articles.models import Article
from articles.tasks import index
from billing.models import Subscription
from billing.views import webhook
from catalog.tasks import import_products, set_price
from django.db import connection, transaction
from hooks.models import Endpoint
from hooks.tasks import send
from meters.handlers import record
from meters.models import Reading
from orders.signals import order_paid
from receipts.handlers import send_receipt

from groupqueue import HandlerTimeout, get_queue
from groupqueue.tasks import cancel
from groupqueue.testing import run_until_empty
from tests.docs.examples.replicas import forbid_replica_reads


@pytest.fixture
def without_retries(settings):
    """Use the retry settings of the Celery guide, which a recipe's options must override."""
    policy = {"MAX_ATTEMPTS": 1, "TRANSIENT_RETRY_FOR": None, "ON_EXHAUSTED": "dead_letter"}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | policy}


def test_bad_and_repeated_readings_do_not_affect_others(transactional_db, groupqueue_server):
    for device, value in [("a", 1.5), ("b", "broken"), ("c", 2.5), ("a", 1.5)]:
        record(device, "2026-01-01T12:00:00Z", value)

    run_until_empty(advance_parked=True, raise_errors=False)

    assert sorted(Reading.objects.values_list("device", flat=True)) == ["a", "c"]
    assert [letter.group for letter in get_queue().dead_letters().letters] == ["device-b"]


@pytest.mark.parametrize("photos", [[], ["a.jpg", "b.jpg", "c.jpg"]])
def test_album_is_finished_once_after_all_photos(db, groupqueue_server, capsys, photos):
    create_album(photos)
    with forbid_replica_reads(), mock.patch("albums.tasks.make_thumbnail", print):
        run_until_empty()
    for photo in Photo.objects.all():
        resize.call(photo.pk)  # As after a crash.
    run_until_empty()

    *resized, last = capsys.readouterr().out.splitlines()
    assert (sorted(resized), last) == (photos, "finished with 0 failed")


def test_photo_is_resized_outside_a_transaction(transactional_db, groupqueue_server):
    in_transaction = []

    def make_thumbnail(name):
        in_transaction.append(connection.in_atomic_block)

    create_album(["a.jpg"])
    with mock.patch("albums.tasks.make_thumbnail", make_thumbnail):
        run_until_empty()

    assert in_transaction == [False]


def test_album_is_finished_after_its_parts_fail(transactional_db, groupqueue_server, capsys):
    errors = {"broken": ValueError(), "slow": HandlerTimeout("timed out")}

    def make_thumbnail(name):
        if name in errors:
            raise errors[name]

    create_album(["good", "cancelled", *errors])
    assert cancel(Photo.objects.get(name="cancelled").result_id)
    record_failures.call()
    assert Photo.objects.filter(status="waiting").count() == 3
    with mock.patch("albums.tasks.make_thumbnail", make_thumbnail):
        run_until_empty(advance_parked=True, raise_errors=False)
    assert capsys.readouterr().out == ""

    record_failures.call()
    run_until_empty()

    assert capsys.readouterr().out == "finished with 3 failed\n"


def test_photo_without_a_result_counts_as_failed(db, groupqueue_server):
    create_album(["a.jpg"])
    Photo.objects.update(result_id="0" * 32)

    record_failures.call()

    assert Photo.objects.get().status == "failed"


def test_failing_app_does_not_affect_the_other(db, groupqueue_server, capsys):
    with transaction.atomic():
        order_paid.send(sender=None, order_id=17)

    with mock.patch.object(send_receipt, "function", side_effect=ValueError):
        ran = run_until_empty(advance_parked=True, raise_errors=False)

    assert ran.failures[-1].outcome == "halt"
    assert capsys.readouterr().out == "parcel 17\n"


def test_newest_signed_event_wins(db, groupqueue_server, rf, settings):
    def post(version, status, secret=b"secret"):
        body = json.dumps({"id": "s1", "version": version, "status": status}).encode()
        headers = {"Signature": hmac.digest(secret, body, "sha256").hex()}
        webhook(rf.post("/", body, "application/json", headers=headers))

    settings.WEBHOOK_SECRET = "secret"
    for event in [(2, "active"), (3, "cancelled"), (1, "trial"), (2, "active")]:
        post(*event)
    post(4, "active", secret=b"wrong")
    run_until_empty()

    assert Subscription.objects.get().status == "cancelled"


def test_small_import_does_not_wait_for_a_large_one(db, groupqueue_server, capsys):
    import_products("large", range(20))
    import_products("small", range(2))

    run_until_empty()

    assert "small:1" in capsys.readouterr().out.split()[:4]


def test_buckets_are_fair_and_ordered(db, groupqueue_server, capsys):
    for price in (1, 2):
        for sku in range(40):
            set_price.enqueue("large", sku, price)
    set_price.enqueue("small", sku="a", price=1)

    run_until_empty()

    calls = capsys.readouterr().out.split()
    assert calls.index("small:a:1") <= 16
    assert all(calls.index(f"large:{sku}:1") < calls.index(f"large:{sku}:2") for sku in range(40))


def test_price_waits_for_a_failed_one(db, groupqueue_server, without_retries):
    set_price.enqueue("shop", "a", 1)
    set_price.enqueue("shop", "a", 2)

    with mock.patch("catalog.tasks.print", side_effect=[ValueError, None]):
        ran = run_until_empty(raise_errors=False)

    assert ([failure.outcome for failure in ran.failures], ran.processed) == (["halt"], 0)


def test_new_rows_are_read_from_the_primary(db, groupqueue_server):
    send.enqueue(Endpoint.objects.create(url="https://customer.example/hook").pk, {})
    article = Article.objects.create(text="new")
    response = mock.Mock(status_code=200)

    with forbid_replica_reads(), mock.patch("requests.post", return_value=response) as post:
        run_until_empty()

    assert (post.call_count, index.pop(article.pk)) == (1, "new")


def test_first_event_is_retried_for_three_days(db, groupqueue_server, without_retries):
    endpoint = Endpoint.objects.create(url="https://customer.example/hook")
    send.enqueue(endpoint.pk, {"type": "paid"})
    send.enqueue(endpoint.pk, {"type": "shipped"})

    with mock.patch("requests.post", return_value=mock.Mock(status_code=503)) as post:
        *retries, last = run_until_empty(advance_parked=True, raise_errors=False).failures

    assert round(sum(retry.parked_seconds for retry in retries) / 3600) == 72
    assert last.outcome == "halt"
    assert {call.kwargs["json"]["type"] for call in post.call_args_list} == {"paid"}


def test_only_the_last_edit_is_indexed(db, groupqueue_server):
    article = Article()
    for number in range(1, 11):
        article.text = f"edit {number}"
        article.save()

    assert run_until_empty().processed == 1
    assert index == {article.pk: "edit 10"}

    article.delete()
    run_until_empty()
    assert index == {}
