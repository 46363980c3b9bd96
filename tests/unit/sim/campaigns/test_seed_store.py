"""A seed store keeps the results of every simulator that wrote to it, and never mixes them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvpoll.sim.campaigns.seed_store import FORMAT_VERSION, read_store
from kvpoll.spec.source import BadInput

OLD = {
    "spec": "a",
    "simulator": "a",
    "scenario": "my run a",
    "profile": "reference",
    "hostile_s": 4,
    "faults": "all",
}
NEW = OLD | {"simulator": "b"}


def result(seed: int) -> dict[str, Any]:
    return {
        "seed": seed,
        "verdict": "holds",
        "violations": [],
        "faults": [],
        "failed_by_first_cause": {},
        "repeat": "",
    }


def lines(*records: dict[str, Any]) -> bytes:
    return b"".join(json.dumps(record).encode() + b"\n" for record in records)


FORMAT_1 = lines({"kvpoll_seeds": 1, **OLD}, result(0))


def test_the_simulator_that_wrote_a_store_continues_it() -> None:
    store = read_store(FORMAT_1, "s", OLD)
    assert (store.current.results, store.earlier, store.header) == ({0: result(0)}, [], None)


@pytest.mark.parametrize(
    "change",
    [
        {"simulator": "b"},
        {"spec": "b"},
        {"scenario": "my run b"},
        {"scenario": "my run b", "hostile_s": 5},
    ],
)
def test_another_version_starts_a_section_and_keeps_the_old_one(change: dict[str, Any]) -> None:
    store = read_store(FORMAT_1, "s", OLD | change)
    [earlier] = store.earlier
    assert (earlier.identity, earlier.results, earlier.differences(OLD | change)) == (
        OLD,
        {0: result(0)},
        [*change],
    )
    assert (store.current.results, store.header) == (
        {},
        {"kvpoll_seeds": FORMAT_VERSION, **OLD, **change},
    )


def test_returning_to_an_earlier_simulator_continues_its_section() -> None:
    text = FORMAT_1 + lines({"kvpoll_seeds": 2, **NEW}, result(1))
    header = read_store(text, "s", OLD).header
    assert header is not None
    store = read_store(text + lines(header, result(2)), "s", OLD)
    assert (
        [*store.current.results],
        [[*each.results] for each in store.earlier],
        store.header,
    ) == (
        [0, 2],
        [[1]],
        None,
    )


@pytest.mark.parametrize(
    "identity",
    [
        NEW | {"profile": "x"},
        NEW | {"faults": "none"},
        NEW | {"scenario": "my a"},
        OLD | {"hostile_s": 5},
    ],
)
def test_another_command_line_is_refused(identity: dict[str, Any]) -> None:
    with pytest.raises(BadInput, match=r"^s:1: .*--store"):
        read_store(FORMAT_1, "s", identity)


def test_a_newer_format_is_refused_with_both_versions() -> None:
    with pytest.raises(BadInput, match=rf"^s:3: .*99.*{FORMAT_VERSION}"):
        read_store(FORMAT_1 + lines({"kvpoll_seeds": 99, **NEW}), "s", NEW)


def test_a_result_without_its_fields_is_reported_as_damaged() -> None:
    with pytest.raises(BadInput, match=r"^s:3: .*damaged"):
        read_store(FORMAT_1 + lines({"seed": 1}), "s", OLD)
