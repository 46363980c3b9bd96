"""Parses the name of a node. In traces and on the wire a name is a plain string.

P0, D1              a prefill or decode engine, or its only rank
P0/dp1/pp0/tp1      a rank; dimensions of size one are left out
B0                  the bootstrap server of P0
R                   the router
host:port/tp1       a rank of a real engine, whose name does not give its role
B:host:port         the bootstrap server of that engine
"""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass
from typing import Final, Literal, NewType

OwnName = NewType("OwnName", str)
"""The name that a rank gives itself. With its epoch, it identifies one process.

A request may call the same rank something else, such as ``localhost:8998/tp1``. Such a name is a
plain ``str``, and serves only to find the rank. Transports and the control plane take an
``OwnName``, so the type checker rejects the other kind there. Make one only from what the rank
itself has sent or registered.
"""

NodeRole = Literal["prefill", "decode", "bootstrap", "router"]

_ROLES: Final[dict[str, NodeRole]] = {
    "P": "prefill",
    "D": "decode",
    "B": "bootstrap",
    "R": "router",
}

# Names also come from peers, and int() refuses a very long number, so the digits are bounded.
_NUMBERED_ENGINE: Final = re.compile(r"[PDB]([0-9]{1,20})")
_INDEX: Final = re.compile(r"/(dp|pp|cp|tp)([0-9]{1,20})(?=/|$)")


@dataclass(frozen=True, slots=True)
class NodeName:
    """Holds the parts of a node's name.

    ``NodeName.parse`` makes one, and ``str`` gives the text back.

    text: the whole name, such as ``P0/dp1/tp0``.
    engine: the part before the first slash, ``P0``.
    position: the part after it, ``dp1/tp0``; "" if there is none.
    role: what the first letter stands for, or None. It means nothing in a real engine's name.
    number: 0 for ``P0``, ``D0`` and ``B0``; None for the router and for a real engine.
    dp, pp, cp, tp: the rank's indices; 0 for a dimension that the name leaves out.
    tp_group: the name without its TP index, ``P0/dp1``.
    """

    text: str
    engine: str
    position: str
    role: NodeRole | None
    number: int | None
    dp: int
    pp: int
    cp: int
    tp: int
    tp_group: str

    @staticmethod
    @functools.lru_cache(maxsize=4096)
    def parse(text: str) -> NodeName:
        """Parse a name. Any string is accepted, also a pattern such as ``P*``."""
        engine, _, position = text.partition("/")
        numbered = _NUMBERED_ENGINE.fullmatch(engine)
        indices = {label: int(index) for label, index in _INDEX.findall(text)}
        return NodeName(
            text=text,
            engine=engine,
            position=position,
            role=_ROLES.get(engine[:1]),
            number=int(numbered[1]) if numbered else None,
            dp=indices.get("dp", 0),
            pp=indices.get("pp", 0),
            cp=indices.get("cp", 0),
            tp=indices.get("tp", 0),
            tp_group=text.partition("/tp")[0],
        )

    def __str__(self) -> str:
        return self.text

    @property
    def is_prefill(self) -> bool:
        """Return whether this is a prefill engine or one of its ranks."""
        return self.role == "prefill"

    @property
    def is_decode(self) -> bool:
        """Return whether this is a decode engine or one of its ranks."""
        return self.role == "decode"

    @property
    def is_bootstrap(self) -> bool:
        """Return whether this is a bootstrap server."""
        return self.role == "bootstrap"

    @property
    def has_tp(self) -> bool:
        """Return whether the name has a TP index, as it does in a TP group of several ranks."""
        return self.tp_group != self.text

    @property
    def engine_number(self) -> int:
        """Return ``number``. Raises ValueError if the name has none."""
        if self.number is None:
            raise ValueError(f"{self.text!r} has no engine number; use a name such as P0 or D1")
        return self.number

    @property
    def bootstrap_server(self) -> str:
        """Return the name of this prefill engine's bootstrap server: ``B0`` or ``B:host:port``."""
        if self.is_prefill and self.number is not None:
            return "B" + self.engine[1:]
        return f"B:{self.engine}"

    @property
    def served_engine(self) -> str:
        """Return the prefill engine of this bootstrap server: ``P0`` or ``host:port``."""
        if self.engine.startswith("B:"):
            return self.engine[2:]
        return "P" + self.engine[1:]

    @property
    def position_in_replica(self) -> str:
        """Return the position without its DP index: ``pp0/tp1`` for ``P0/dp1/pp0/tp1``."""
        return "/".join(part for part in self.position.split("/") if not part.startswith("dp"))

    def sibling(self, tp: int) -> str:
        """Return the name of the rank with this index in the same TP group."""
        return f"{self.tp_group}/tp{tp}"
