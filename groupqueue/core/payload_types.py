"""Convert payloads to the type in a handler's annotation, such as `Delivery[OrderPaid]`.

Annotations are resolved on first use rather than at declaration. By then all modules are loaded,
and an invalid annotation can no longer break an import.
"""

from __future__ import annotations

import enum
import functools
import importlib
import inspect
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

from groupqueue.core.delivery import Delivery
from groupqueue.core.exception_chains import get_message
from groupqueue.exceptions import GroupQueueError

MAX_REPORTED_ERRORS = 5
MAX_WRAPPERS = 100
"""The maximum number of decorators to unwrap. Objects such as mocks can be unwrapped forever."""

PayloadConverter = Callable[[Any], Any]


class PayloadMismatch(GroupQueueError):
    """A payload does not match its handler's annotation."""


class PayloadType(NamedTuple):
    """The result of inspecting a handler's annotations."""

    read: PayloadConverter | None = None
    """Converts a decoded payload or raises PayloadMismatch. None if no conversion applies."""
    fault: str = ""
    """Why the annotated type cannot be used."""
    hint: str = ""


class _UnsupportedType(Exception):
    """The annotated type cannot be used. The arguments are the reason and a hint."""


def get_payload_type(function: object) -> PayloadType:
    """Inspect a handler's annotations. Problems are reported in the result, never raised."""
    try:
        payload_type = _find_payload_type(function)
        return (
            PayloadType() if payload_type is None else PayloadType(_build_converter(payload_type))
        )
    except _UnsupportedType as error:
        return PayloadType(None, *error.args)
    except Exception as error:  # Inspecting a type can run arbitrary code.
        reason, *_ = str(error).splitlines() or [type(error).__name__]
        return PayloadType(None, f"its payload type cannot be used for validation: {reason}")


def get_field_names(function: object) -> set[str]:
    """Return the field names of a handler's payload class, or an empty set for other types."""
    try:
        classes = _find_payload_type(function).__mro__
        return {name for base in classes for name in inspect.get_annotations(base)}
    except Exception:  # get_payload_type() reports unusable types.
        return set()


# Finding the type ------------------------------------------------------------------------


def _find_payload_type(function: Any) -> Any:
    """Return X for `Delivery[X]` or `list[Delivery[X]]`, or None if the payload is untyped."""
    try:
        function = _unwrap(function)
        # Decorators and methods may have more parameters than the delivery.
        candidates = (
            _resolve_annotation(annotation, function)
            for annotation in _parameter_annotations(function)
        )
        return next((payload_type for payload_type in candidates if payload_type is not None), None)
    except _UnsupportedType:
        raise
    except Exception:  # Treat callables that cannot be inspected as untyped.
        return None


def _unwrap(function: Any) -> Any:
    """Return the function underlying any decorators, partials and bound methods."""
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


def _parameter_annotations(function: Any) -> Iterator[object]:
    try:
        annotations: Mapping[str, object] = getattr(function, "__annotations__", {})
    except NameError:  # Python 3.14 evaluates annotations here, including type-only imports.
        annotationlib = importlib.import_module("annotationlib")
        annotations = annotationlib.get_annotations(function, format=annotationlib.Format.STRING)
    return (annotation for name, annotation in annotations.items() if name != "return")


def _resolve_annotation(annotation: object, function: Any) -> Any:
    """Evaluate an annotation and return its payload type, if any."""

    def annotated() -> None: ...

    annotated.__annotations__ = {"it": annotation}
    # Delivery is often imported only under TYPE_CHECKING.
    namespace = {"Delivery": Delivery} | getattr(function, "__globals__", {})
    try:
        hint = get_type_hints(annotated, namespace, include_extras=True)["it"]
    except Exception as error:
        text = annotation if isinstance(annotation, str) else repr(annotation)
        if "Delivery[" not in text:
            return None
        raise _UnsupportedType(
            f"its annotation {text!r} cannot be resolved: {error}",
            "Define or import the type at the top of the module, not under TYPE_CHECKING.",
        ) from error
    return _extract_payload_type(hint)


def _extract_payload_type(hint: Any) -> Any:
    hint = getattr(hint, "__value__", hint)  # Resolve `type Orders = ...` aliases.
    origin, args = get_origin(hint), get_args(hint)
    if origin is Delivery:
        [payload_type] = args
        return (
            None
            if payload_type in (Any, object) or isinstance(payload_type, TypeVar)
            else payload_type
        )
    return _extract_payload_type(args[0]) if len(args) == 1 or origin is Annotated else None


# Converting payloads -----------------------------------------------------------------------


def _build_converter(payload_type: Any) -> PayloadConverter:
    name = getattr(payload_type, "__name__", None) if isinstance(payload_type, type) else None
    name = name or str(payload_type)
    convert = (
        _pydantic_converter(payload_type)
        if _uses_pydantic(payload_type)
        else _msgspec_converter(payload_type, name)
    )

    def read(payload: Any) -> Any:
        try:
            return convert(payload)
        except Exception as error:  # Custom validators may raise any exception.
            raise PayloadMismatch(
                f"the payload is not a valid {name}: {_format_validation_error(error)}"
            ) from error

    return read


def _uses_pydantic(payload_type: Any) -> bool:
    return hasattr(payload_type, "__pydantic_validator__") or any(
        map(_uses_pydantic, get_args(payload_type))
    )


def _pydantic_converter(payload_type: Any) -> PayloadConverter:
    pydantic, core = importlib.import_module("pydantic"), importlib.import_module("pydantic_core")
    adapter = pydantic.TypeAdapter(payload_type)
    if hasattr(adapter, "rebuild"):  # pydantic 2.10+. Reports undefined field types early.
        adapter.rebuild()

    def convert(payload: Any) -> Any:
        # Strict models only accept strings for dates, and lists for tuples, in JSON mode.
        return adapter.validate_json(core.to_json(payload))

    return convert


def _msgspec_converter(payload_type: Any, name: str) -> PayloadConverter:
    try:
        msgspec = importlib.import_module("msgspec")
        inspection = importlib.import_module("msgspec.inspect")
    except ImportError as error:
        raise _UnsupportedType(
            f"Delivery[{name}] requires msgspec, which is not installed",
            'Run pip install "groupqueue[msgspec]".',
        ) from error
    unsupported = next(
        _find_unsupported_types(inspection.type_info(payload_type), inspection.CustomType, set()),
        None,
    )
    if unsupported is not None:
        raise _UnsupportedType(
            f"Delivery[{name}] uses the unsupported type {unsupported.__name__}",
            "Use a dataclass, a TypedDict, a msgspec Struct or a pydantic model.",
        )
    # The only custom types left are enums such as `TextChoices`, which msgspec 0.19 can't convert.
    return functools.partial(
        msgspec.convert, type=payload_type, str_keys=True, dec_hook=lambda cls, value: cls(value)
    )


def _find_unsupported_types(node: Any, custom: type, seen: set[int]) -> Iterator[type]:
    """Yield the classes in a msgspec type description that msgspec cannot construct."""
    if isinstance(node, custom):
        cls: type = node.cls  # type: ignore[attr-defined]
        if not isinstance(cls, enum.EnumType):
            yield cls
    elif id(node) not in seen:  # Types can be recursive.
        seen.add(id(node))
        if isinstance(node, tuple):
            children = node
        else:
            children = tuple(getattr(node, name) for name in getattr(node, "__struct_fields__", ()))
        for child in children:
            yield from _find_unsupported_types(child, custom, seen)


def _format_validation_error(error: Exception) -> str:
    """Format an error, omitting the possibly sensitive input values that pydantic includes."""
    if type(error).__module__.partition(".")[0] != "pydantic_core" or not hasattr(error, "errors"):
        return get_message(error)
    return "; ".join(
        ": ".join(filter(None, (".".join(map(str, detail["loc"])), detail["msg"])))
        for detail in error.errors()[:MAX_REPORTED_ERRORS]
    )
