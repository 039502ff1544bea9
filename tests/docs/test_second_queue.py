"""Follow the guides in a project whose tasks are on a second queue, and count the effects."""

import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("default_client")]

TASKS = """# shop/tasks.py
from groupqueue.tasks import task

@task(queue_name="mail")
def send_offer():
    print("offer sent")
"""
# The guide's rate limit would make the number of calls in a burst depend on the machine's speed.
NO_RATE = 'del GROUPQUEUE["mail"]["RATE"]'
ROUTE_TO_MAIL = 'TASKS["default"]["OPTIONS"]["TASK_OPTIONS"] = {"shop.*": {"queue_name": "mail"}}'
# The database keeps its path, so that it is an undetectable copy, like a cloud snapshot.
STAGING = """# mysite/staging_settings.py
from mysite.settings import *
"""
POSTPONE = """
from shop.tasks import *

tomorrow = timezone.now() + timedelta(days=1)
delayed = remind.using(run_after=tomorrow, **{options})
moved, cancelled, unchanged = [delayed.enqueue(number).id for number in range(3)]

assert postpone_reminder(moved) is True
assert cancel_reminder(cancelled) is True
assert postpone_reminder(cancelled) is False

first, second = get_queue("mail").scheduled().messages
assert (first.id, second.id) == (moved, unchanged)
assert first.due_at < second.due_at
"""
FINISH_REMINDER = """
from groupqueue.testing import run_until_empty
from shop.tasks import *

result = remind.using(queue_name="mail").enqueue(7)
assert run_until_empty("mail").processed == 1
assert postpone_reminder(result.id) is False
print(result.id)
"""
POSTPONE_EXPIRED = """
import pytest
from shop.tasks import *

with pytest.raises(TaskResultDoesNotExist):
    remind.get_result({result_id!r})
assert postpone_reminder({result_id!r}) is False
"""
READ_HEADERS = """
from groupqueue.testing import capture_published
from shop.middleware import request_id
from shop.tasks import send_offer

request_id.set("request-7")
with capture_published("mail") as published:
    send_offer.enqueue()
print(published[0].headers["request_id"])
"""


@pytest.fixture
def shop(project: Project, default_server: Server) -> Project:
    project.create_from_manual()
    project.environment["REDIS_URL"] = default_server.url
    mail_queue, *_ = blocks((DOCS / "how-to/queues.md").read_text(), "python")
    project.write(mail_queue, Block("python", TASKS))
    add_setting(project, NO_RATE)
    project.run("django-admin migrate")
    return project


def add_setting(project: Project, line: str) -> None:
    project.write(Block("python", f"# mysite/settings.py, at the end\n{line}\n"))


def add_reminders(project: Project) -> None:
    examples = blocks((DOCS / "how-to/delays.md").read_text(), "python")
    project.write(*(example for example in examples if example.path == "shop/tasks.py"))


def enqueue_offers(project: Project, count: int) -> None:
    project.shell(f"from shop.tasks import *\nfor _ in range({count}): send_offer.enqueue()")


def send_offers(project: Project, *options: str) -> int:
    return project.run("django-admin run_group_workers --burst", *options).count("offer sent")


def run_example(project: Project, command: str, *options: str) -> None:
    project.run(command.replace("python manage.py", "django-admin"), *options)


@pytest.mark.parametrize(
    ("setting", "options"),
    [(ROUTE_TO_MAIL, {}), ("", {"queue_name": "mail"})],
    ids=["TASK_OPTIONS", "using"],
)
def test_reminder_is_rescheduled_in_its_own_queue(
    shop: Project, setting: str, options: dict[str, str]
) -> None:
    add_reminders(shop)
    add_setting(shop, setting)

    shop.shell(POSTPONE.format(options=options))


def test_reminder_with_an_expired_result_is_not_postponed(
    shop: Project, default_client: redis.Redis
) -> None:
    add_reminders(shop)
    result_id = shop.shell(FINISH_REMINDER).strip()
    shop.run("django-admin group_queues relay --queue mail")
    for key in default_client.scan_iter(f"*{result_id}*"):
        default_client.expire(key, 0)

    shop.shell(POSTPONE_EXPIRED.format(result_id=result_id))


def test_copied_database_sends_none_of_the_originals_mail(shop: Project) -> None:
    prefix, discard = blocks(section(DOCS / "operations/moving-data.md", "Copying a database"))
    shop.write(Block("python", STAGING), prefix)
    enqueue_offers(shop, 20)
    database = shop.directory / "db.sqlite3"
    original = database.read_bytes()

    run_example(shop, discard.text)

    assert send_offers(shop, "--settings=mysite.staging_settings") == 0
    database.write_bytes(original)
    assert send_offers(shop) == 20


def test_cancelled_offers_are_not_sent(shop: Project) -> None:
    [recipe] = blocks((DOCS / "how-to/cancelling-work.md").read_text(), "sh")
    pause, cancel, resume = recipe.text.splitlines()
    enqueue_offers(shop, 20)

    for command in (pause, f"{cancel} --yes", resume):
        run_example(shop, command, "--queue=mail")
    enqueue_offers(shop, 1)

    assert send_offers(shop) == 1


def test_middleware_applies_to_the_second_queue(shop: Project) -> None:
    shop.write(*blocks((DOCS / "how-to/middleware.md").read_text(), "python"))

    assert shop.shell(READ_HEADERS).strip() == "request-7"
