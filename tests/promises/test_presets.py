"""A released preset keeps its keys and values. Entries are only added."""

from groupqueue.conf.presets import PRESETS

RELEASED = {
    "production": {
        "EMBEDDED_REQUIRES_DEBUG": True,
        "OUTBOX": True,
        "DURABLE": True,
        "DEFAULT_PRIORITY": 2,
        "MAX_ATTEMPTS": 12,
        "TRANSIENT_RETRY_FOR": "1h",
        "ON_EXHAUSTED": "halt_named",
        "OVERLAP": "skip",
        "HANDLER_TIMEOUT": "10m",
        "HISTORY": {"count": 100_000, "age": "7d"},
        "EVICT_RESULTS": True,
    },
}


def test_presets_are_frozen() -> None:
    assert PRESETS == RELEASED
