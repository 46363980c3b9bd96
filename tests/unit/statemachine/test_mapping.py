"""The rank mapping over the topologies that SGLang 0.5.23 was asked about, and its bookkeeping.

The table is ``tests/integration/sglang_mapping/topologies.toml``; test_sglang_mapping.py asks the
real code again.
"""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

from kvpoll.statemachine.mapping import Mapping, Sizes, map_ranks

TABLE = Path(__file__).parents[2] / "integration" / "sglang_mapping" / "topologies.toml"
TOPOLOGIES: list[dict[str, Any]] = tomllib.loads(TABLE.read_text())["topology"]


@pytest.mark.parametrize("topology", TOPOLOGIES, ids=lambda topology: topology["name"])
def test_a_decode_rank_contacts_whom_sglang_contacts(topology: dict[str, Any]) -> None:
    prefill = Sizes(**topology["prefill"])
    decode = Sizes(**topology["decode"])
    assert map_ranks(prefill, decode, topology["rank"], topology.get("mla", False)) == Mapping(
        tp_ranks=tuple(topology["tp_ranks"]),
        destinations_required=topology["destinations"],
        responses_required=topology["responses"],
        has_dummies=topology.get("dummies", False),
    )
