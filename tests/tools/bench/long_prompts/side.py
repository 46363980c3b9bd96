"""The process of one side. It times one prompt, and watches its own memory meanwhile.

    python -m tools.bench.long_prompts.side kvpoll|sglang prefill|decode CASE ADDRESS

CASE is a ``Case`` as JSON. ADDRESS is that of the bootstrap server, and is empty for prefill.
``measure.py`` is the other end of its input and output.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Protocol

from tools.bench import children, memory
from tools.bench.long_prompts.case import Case, Cost, Memory, Pages


class Subject(Protocol):
    """All ranks of one side. On prefill, it also runs the bootstrap server.

    * address: that of the bootstrap server.
    * stall_s: the longest turn of a protocol thread since this was last set to 0.
    """

    address: str
    stall_s: float

    def hand_over(self, room: int, pages: Pages) -> None:
        """Do this side's half of a request, and return when it has succeeded on every rank."""


def main(name: str, side: str, case: Case, address: str) -> None:
    to_parent = children.reserve_stdout()
    memories = case.memories(side)
    pages = case.pages(side)
    subject = _start(name, side, case, memories, address)
    children.print_json(subject.address, to_parent)

    subject.hand_over(1, pages[:1])  # This opens the connections, which is not measured.
    children.print_json("connected", to_parent)
    sys.stdin.readline()  # Both sides begin together.

    cost = _measure(subject, pages)
    if side == "decode":
        for rank, kv in enumerate(memories):
            assert case.has_arrived(kv, rank), "wrong bytes"
    children.print_json(cost, to_parent)
    sys.stdin.readline()  # The other side may not have finished yet.
    children.exit_at_once()


def _start(name: str, side: str, case: Case, memories: list[Memory], address: str) -> Subject:
    """Import only this subject. kvpoll's is measured in an environment without SGLang."""
    if name == "kvpoll":
        from tools.bench.long_prompts.kvpoll_side import KvpollSide

        return KvpollSide(side, case, memories, address)
    from tools.bench.long_prompts.sglang_side import SGLangSide

    return SGLangSide(side, case, memories, address)


def _measure(subject: Subject, pages: Pages) -> Cost:
    memory.reset_peak()
    before_mib = memory.resident_mib()
    subject.stall_s = 0.0
    began_s = time.perf_counter()
    subject.hand_over(2, pages)
    return Cost(
        seconds=time.perf_counter() - began_s,
        stall_ms=1000 * subject.stall_s,
        extra_mib=memory.peak_mib() - before_mib,
    )


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], Case(*json.loads(sys.argv[3])), sys.argv[4])
