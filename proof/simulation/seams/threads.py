"""Run the product's threads as actors, so that their real loops follow the scheduler."""

from __future__ import annotations

import concurrent.futures
import queue
import threading
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Generic, Self, TypeVar

from greenlet import getcurrent

from proof.simulation.scheduler import Actor, get_actor
from proof.simulation.seams.replacing import replace_everywhere
from proof.simulation.world import World

T = TypeVar("T")


class Lock:
    def __init__(self) -> None:
        self._owner: object = None
        self._depth = 0
        self._waiters: list[Actor] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:  # noqa: FBT001, FBT002
        if self._depth and not self._can_reenter():
            seconds = timeout if timeout >= 0 else None
            scheduler = World.current.scheduler
            if not blocking or not scheduler.wait(self._waiters, lambda: not self._depth, seconds):
                return False
        self._owner = getcurrent()
        self._depth += 1
        return True

    def release(self) -> None:
        self._depth -= 1
        if self._waiters:
            World.current.scheduler.notify(self._waiters)

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_exception: object) -> None:
        self.release()

    def _can_reenter(self) -> bool:
        return False


class RLock(Lock):
    def _can_reenter(self) -> bool:
        return self._owner is getcurrent()


class Event:
    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[Actor] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        World.current.scheduler.notify(self._waiters)

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return World.current.scheduler.wait(self._waiters, self.is_set, timeout)


class SimpleQueue(Generic[T]):
    def __init__(self) -> None:
        self._items = deque[T]()
        self._waiters: list[Actor] = []

    def empty(self) -> bool:
        return not self._items

    def put(self, item: T) -> None:
        self._items.append(item)
        World.current.scheduler.notify(self._waiters)

    def get(self, block: bool = True, timeout: float | None = None) -> T:  # noqa: FBT001, FBT002
        seconds = timeout if block else 0
        if not World.current.scheduler.wait(self._waiters, self._items.__len__, seconds):
            raise queue.Empty
        return self._items.popleft()


class Future(concurrent.futures.Future[T]):
    def __init__(self) -> None:
        super().__init__()
        self._is_done = Event()
        self.add_done_callback(lambda _future: self._is_done.set())

    def result(self, timeout: float | None = None) -> T:
        self._is_done.wait(timeout)
        return super().result(0)


class ThreadPoolExecutor:
    """Runs each function in a new actor."""

    def __init__(self, *_args: object, **_kwargs: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        pass

    def submit(self, function: Callable[..., T], *args: Any) -> Future[T]:
        future = Future[T]()

        def run() -> None:
            try:
                future.set_result(function(*args))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, name="pool").start()
        return future


def install() -> None:
    """Replace the product's locks, events and queues, and the start of any thread."""
    module = SimpleNamespace(
        Lock=Lock,
        RLock=RLock,
        Event=Event,
        Thread=threading.Thread,
        get_ident=lambda: id(getcurrent()),
        current_thread=getcurrent,
        main_thread=threading.main_thread,
    )
    replace_everywhere(threading, module)
    replace_everywhere(queue.SimpleQueue, SimpleQueue)
    replace_everywhere(concurrent.futures.ThreadPoolExecutor, ThreadPoolExecutor)
    replace_everywhere(concurrent.futures.Future, Future)
    for name, method in (("start", _start), ("join", _join), ("is_alive", _is_alive)):
        setattr(threading.Thread, name, method)


def _start(thread: threading.Thread) -> None:
    """Start an actor that has the role of the current one."""
    parent = get_actor()
    name = thread.name.removeprefix("groupqueue-").replace("-default", "")
    actor = World.current.scheduler.spawn(parent.process, parent.role, thread.run, name)
    actor.on_redis_call = parent.on_redis_call
    vars(thread)["actor"] = actor


def _join(thread: threading.Thread, timeout: float | None = None) -> None:
    actor = vars(thread)["actor"]
    World.current.scheduler.wait(actor.joiners, lambda: actor.dead, timeout)


def _is_alive(thread: threading.Thread) -> bool:
    return "actor" in vars(thread) and not vars(thread)["actor"].dead
