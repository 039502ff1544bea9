"""Which type do a handler's annotations give its payloads, and what turns them into it?

`Delivery[OrderPaid]` names it. Annotations are read when they are first needed, not when a handler
is declared: by then all modules are loaded, and an annotation that means nothing breaks no import.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

from groupqueue.core.delivery import Delivery
from groupqueue.exceptions import GroupQueueError

MAX_REPORTED_ERRORS = 5
MAX_WRAPPERS = 100
"""How many decorators are looked through: some objects have every attribute, without end."""

PayloadConverter = Callable[[Any], Any]


class PayloadMismatch(GroupQueueError):
    """A payload is not what its handler's annotation says."""


class PayloadType(NamedTuple):
    """What a handler's annotations say of its payloads."""

    read: PayloadConverter | None = None
    """Returns a decoded payload as the type, or raises Misfit; None to hand it over as it is."""
    fault: str = ""
    """Why a type that is named cannot be used."""
    hint: str = ""


class _Unusable(Exception):
    """A type cannot be used, for this reason, and this is what helps."""


def get_payload_type(function: object) -> PayloadType:
    """Return what a handler's function wants its payloads to be; never raises an error."""
    try:
        wanted = _wanted(function)
        return PayloadType() if wanted is None else PayloadType(_reader(wanted))
    except _Unusable as error:
        return PayloadType(None, *error.args)
    except Exception as error:  # a type may be anything, and do anything when looked at
        reason, *_ = str(error).splitlines() or [type(error).__name__]
        return PayloadType(None, f"the type that it names cannot be used: {reason}")


# Finding the type ------------------------------------------------------------------------


def _wanted(function: Any) -> Any:
    """Return X for `Delivery[X]` and lists of them; None for all that means a plain Delivery."""
    try:
        function = _innermost(function)
        # Decorators and methods may have more parameters than the delivery.
        named = (_named_by(annotation, function) for annotation in _annotations(function))
        return next((wanted for wanted in named if wanted is not None), None)
    except _Unusable:
        raise
    except Exception:  # It is no usual function, and has worked without a type so far.
        return None


def _innermost(function: Any) -> Any:
    """Return the function itself, without decorators, given arguments and the object it is of."""
    for _ in range(MAX_WRAPPERS):
        if isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, types.MethodType):
            function = function.__func__
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif inspect.isfunction(function) or inspect.isbuiltin(function):
            break
        else:
            function = type(function).__call__
    return function


def _annotations(function: Any) -> Iterator[object]:
    """Yield the annotations of the parameters."""
    try:
        annotations: Mapping[str, object] = getattr(function, "__annotations__", {})
    except NameError:  # Python 3.14 evaluates all of them here, and one is for type checkers only
        library = importlib.import_module("annotationlib")
        annotations = library.get_annotations(function, format=library.Format.STRING)
    return (annotation for name, annotation in annotations.items() if name != "return")


def _named_by(annotation: object, function: Any) -> Any:
    """Return what an annotation names; see `_wanted`."""

    def annotated() -> None: ...

    annotated.__annotations__ = {"it": annotation}
    # Often a module imports Delivery for type checkers only.
    names = {"Delivery": Delivery} | getattr(function, "__globals__", {})
    try:
        hint = get_type_hints(annotated, names, include_extras=True)["it"]
    except Exception as error:
        text = annotation if isinstance(annotation, str) else repr(annotation)
        if "Delivery[" not in text:
            return None
        raise _Unusable(
            f"its annotation {text!r} cannot be resolved: {error}",
            "Define or import the type at the top of the module, not under TYPE_CHECKING.",
        ) from error
    return _payload_in(hint)


def _payload_in(hint: Any) -> Any:
    hint = getattr(hint, "__value__", hint)  # of `type Orders = list[Delivery[Order]]`
    origin, parts = get_origin(hint), get_args(hint)
    if origin is Delivery:
        [wanted] = parts
        return None if wanted in (Any, object) or isinstance(wanted, TypeVar) else wanted
    return _payload_in(parts[0]) if len(parts) == 1 or origin is Annotated else None


# Turning payloads into it ------------------------------------------------------------------


def _reader(wanted: Any) -> PayloadConverter:
    name = getattr(wanted, "__name__", None) if isinstance(wanted, type) else None
    name = name or str(wanted)
    convert = _by_pydantic(wanted) if _has_pydantic(wanted) else _by_msgspec(wanted, name)

    def read(payload: Any) -> Any:
        try:
            return convert(payload)
        except Exception as error:  # a type may have checks of the project's own
            raise PayloadMismatch(f"the payload is no {name}: {_told(error)}") from error

    return read


def _has_pydantic(wanted: Any) -> bool:
    return hasattr(wanted, "__pydantic_validator__") or any(map(_has_pydantic, get_args(wanted)))


def _by_pydantic(wanted: Any) -> PayloadConverter:
    pydantic, core = importlib.import_module("pydantic"), importlib.import_module("pydantic_core")
    adapter = pydantic.TypeAdapter(wanted)
    if hasattr(adapter, "rebuild"):  # from 2.10 on; it says now which field has an unknown type
        adapter.rebuild()

    def convert(payload: Any) -> Any:
        # As JSON: a strict model takes text for a date, or a list for a tuple, only from there.
        return adapter.validate_json(core.to_json(payload))

    return convert


def _by_msgspec(wanted: Any, name: str) -> PayloadConverter:
    try:
        msgspec = importlib.import_module("msgspec")
        inspection = importlib.import_module("msgspec.inspect")
    except ImportError as error:
        raise _Unusable(
            f"Delivery[{name}] takes msgspec, which is not installed",
            "pip install 'groupqueue[msgspec]'",
        ) from error
    foreign = next(_foreign(inspection.type_info(wanted), inspection.CustomType, set()), None)
    if foreign is not None:
        raise _Unusable(
            f"no payload can become {foreign.__name__}, as Delivery[{name}] asks",
            "Use a dataclass, a TypedDict, a msgspec Struct or a pydantic model.",
        )
    return functools.partial(msgspec.convert, type=wanted, str_keys=True)


def _foreign(part: Any, custom: type, seen: set[int]) -> Iterator[type]:
    """Yield the classes in msgspec's description of a type that it cannot make."""
    if isinstance(part, custom):
        yield part.cls  # type: ignore[attr-defined]
    elif id(part) not in seen:  # a type may contain itself
        seen.add(id(part))
        if isinstance(part, tuple):
            inner = part
        else:
            inner = tuple(getattr(part, name) for name in getattr(part, "__struct_fields__", ()))
        for each in inner:
            yield from _foreign(each, custom, seen)


def _told(error: Exception) -> str:
    """Return an error's text; of pydantic's without the payload, which may be secret."""
    if type(error).__module__.partition(".")[0] != "pydantic_core" or not hasattr(error, "errors"):
        return str(error)
    return "; ".join(
        ": ".join(filter(None, (".".join(map(str, one["loc"])), one["msg"])))
        for one in error.errors()[:MAX_REPORTED_ERRORS]
    )
