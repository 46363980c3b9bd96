"""One long prompt between two processes: how long the protocol's thread stalls, the extra memory,
and the whole time.

    PYTHONPATH=tests python -m tools.bench.long_prompts kvpoll|sglang prefill|decode CASE [ADDRESS]

is one side. The model has 8 KV heads of 128 bfloat16 values. The subject is one prefill rank of
TP4, with two heads, and the one (TP4) or two (TP8) decode ranks that it writes to. Pages are
scattered at random on both sides, which is the worst case. All planes share the memory of
``PLANES`` real ones, since 128k tokens of 80 layers would take 10 GiB a side.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from tools.bench import children
from tools.bench.measured import ENGINES, Rounds, Row
from tools.bench.transfers import BATCH, LONELY

LAYERS, PLANES, HEADS, LIMIT_S = 80, 4, 2, 600.0
STALL_BEFORE_MS: Final = 8700
PEER_RANGES: Final = 400_000
"""SGLang needs minutes for millions of ranges, so the comparison uses as many layers as give about
this many.
"""


class Case(NamedTuple):
    """split: the decode ranks that share the two heads."""

    tokens: int
    page_tokens: int
    split: int
    layers: int = LAYERS
    head_dim: int = 128

    def __str__(self) -> str:
        return f"{self.tokens >> 10}k tokens, page {self.page_tokens}, TP4 to TP{4 * self.split}"

    @property
    def pages(self) -> int:
        return self.tokens // self.page_tokens

    def order(self, side: str) -> Any:
        """The pages of the prompt."""
        return np.random.default_rng(side == "decode").permutation(self.pages).astype(np.int32)

    def memory(self, side: str) -> Any:
        """uint32 [plane, page, token, head, word]. On prefill each slice of a head holds its own
        number.
        """
        heads = HEADS if side == "prefill" else HEADS // self.split
        memory = np.empty(
            (PLANES, self.pages, self.page_tokens, heads, self.head_dim // 2), np.uint32
        )
        memory[:] = self._numbers()[..., None] if side == "prefill" else 0
        return memory

    def _numbers(self) -> Any:
        return 1 + np.arange(PLANES * self.tokens * HEADS, dtype=np.uint32).reshape(
            PLANES, self.pages, -1, HEADS
        )

    def is_right(self, memory: Any, rank: int) -> bool:
        """Has every byte of this decode rank arrived?"""
        heads, planes = HEADS // self.split, min(PLANES, 2 * self.layers)
        expected = np.empty(memory.shape[:-1], np.uint32)
        expected[:, self.order("decode")] = self._numbers()[
            :, self.order("prefill"), :, rank * heads : (rank + 1) * heads
        ]
        return bool((memory[:planes] == expected[:planes, ..., None]).all())

    def starts(self, memory: Any) -> list[int]:
        """Where each plane begins in the memory."""
        return [plane % PLANES * memory[0].nbytes for plane in range(2 * self.layers)]


class Ours:
    """Endpoints over tcp. stall_s: the longest turn of a protocol thread, apart from its sleep."""

    def __init__(self, side: str, case: Case, memories: list[Any], address: str) -> None:
        from kvpoll import runtime
        from kvpoll.runtime.transports.interface import Region
        from kvpoll.spec.protocol import load

        self.side, self.address, self.polls, self.stall_s = side, address, runtime.KVPoll, 0.0
        if side == "prefill":
            self.address = (
                runtime.BootstrapServer(load(), load().profile("reference"), port=0).start().address
            )
        self.endpoints: list[Any] = []
        for rank, memory in enumerate(memories):
            layout = runtime.Layout(
                tuple(range(case.layers)),
                case.pages,
                case.page_tokens,
                HEADS,
                case.head_dim,
                tp_rank=rank,
                tp_size=len(memories),
                offsets=tuple(case.starts(memory)),
            )
            settings = runtime.Settings(
                layout,
                self.address * (side == "prefill"),
                "D" * (side == "decode"),
                runtime.Sizes(tp=len(memories)),
                tp=rank,
                epoch=1,
                transport="tcp",
                pool=runtime.KVPool(
                    layout, [Region(memory.ctypes.data, memory.nbytes, keep=memory)]
                ),
            )
            self.endpoints.append(
                (runtime.PrefillEndpoint if side == "prefill" else runtime.DecodeEndpoint)(settings)
            )
            self._time_turns(self.endpoints[-1].host.plane)
        if side == "prefill":
            self.endpoints[0].wait_registered(LIMIT_S)

    def _time_turns(self, plane: Any) -> None:
        sleep, woke_s = plane.wait, [time.perf_counter() + LIMIT_S]

        def wait(timeout_s: float) -> Any:
            self.stall_s = max(self.stall_s, time.perf_counter() - woke_s[0])
            found = sleep(timeout_s)
            woke_s[0] = time.perf_counter()
            return found

        plane.wait = wait

    def hand_over(self, room: int, pages: Any) -> None:
        ends = [
            each.admit(room) if self.side == "prefill" else each.admit(room, self.address)
            for each in self.endpoints
        ]
        for end in ends:
            end.wait(self.polls.WaitingForInput, timeout_s=LIMIT_S)
            end.send(pages, last=True) if self.side == "prefill" else end.publish(pages)
        for end in ends:
            assert end.wait(timeout_s=LIMIT_S) is self.polls.Success, end.failure
            end.release()


class Theirs:
    """SGLang's unmodified Mooncake classes over the real Mooncake, whose batches are cut so as not
    to overflow it.
    """

    stall_s = 0.0

    def __init__(self, side: str, case: Case, memories: list[Any], address: str) -> None:
        from support import engine_on_cpu as sglang

        from kvpoll.runtime.transports.mooncake import SETTINGS

        os.environ |= SETTINGS
        self.side, self.sglang, self.address = (
            side,
            sglang,
            address or f"127.0.0.1:{sglang.free_port()}",
        )
        port, sglang.Copier = int(self.address.rpartition(":")[2]), Mooncake
        arguments = sglang.configure(port, load_balance_method="follow_bootstrap_room")
        self.server = sglang.start_bootstrap(port) if side == "prefill" else None
        self.rows, self.managers = [sglang.Memory() for _ in memories], []
        for rank, (memory, rows) in enumerate(zip(memories, self.rows, strict=True)):
            args, planes = rows.described(), 2 * case.layers
            args.kv_data_ptrs = [memory.ctypes.data + start for start in case.starts(memory)]
            args.kv_data_lens, args.kv_item_lens = (
                [memory[0].nbytes] * planes,
                [memory[0, 0].nbytes] * planes,
            )
            args.engine_rank, args.page_size, args.prefill_end_layer = (
                rank,
                case.page_tokens,
                case.layers,
            )
            args.kv_head_num, args.total_kv_head_num = memory.shape[3], HEADS
            self.managers.append(
                sglang.CopyingManager(
                    args, getattr(sglang.DisaggregationMode, side.upper()), arguments
                )
            )
            if side == "decode":
                self.managers[-1].attn_tp_size, self.managers[-1].attn_tp_rank = len(memories), rank
                sglang.until(
                    partial(self.managers[-1].try_ensure_parallel_info, self.address),
                    "the topology",
                )

    def hand_over(self, room: int, pages: Any) -> None:
        sglang, is_prefill = self.sglang, self.side == "prefill"
        kind = sglang.MooncakeKVSender if is_prefill else sglang.MooncakeKVReceiver
        ends = [kind(manager, self.address, room) for manager in self.managers]
        for end in ends:
            if is_prefill:
                sglang.until(
                    lambda end=end: end.poll() != sglang.KVPoll.Bootstrapping,
                    "decode's pages",
                    LIMIT_S,
                )
                end.pop_decode_prefix_len()
                end.init(len(pages), aux_index=0)
                end.send(pages)
            else:
                end.init(0)
                end.send_metadata(pages, aux_index=0, state_indices=None, decode_prefix_len=0)
        for end in ends:
            sglang.until(
                lambda end=end: end.poll() in (sglang.KVPoll.Success, sglang.KVPoll.Failed),
                "the end",
                LIMIT_S,
            )
            assert end.poll() == sglang.KVPoll.Success
            end.clear()


class Mooncake:
    """The calls that SGLang's manager makes of its engine."""

    def __init__(self) -> None:
        from mooncake.engine import TransferEngine

        self.engine = TransferEngine()
        assert self.engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0

    def get_session_id(self) -> str:
        return f"127.0.0.1:{self.engine.get_rpc_port()}"

    def batch_register(self, addresses: list[int], lengths: list[int]) -> int:
        return min(
            itertools.starmap(
                self.engine.register_memory, set(zip(addresses, lengths, strict=True))
            )
        )

    def batch_transfer_sync(self, session: str, *columns: list[int]) -> int:
        batches = (
            [column[first : first + BATCH] for column in columns]
            for first in range(0, len(columns[0]), BATCH)
        )
        return min(
            (self.engine.batch_transfer_sync_write(session, *batch) for batch in batches), default=0
        )


def resident_mib(field: str) -> float:
    """VmRSS, or its peak VmHWM."""
    return (
        int(
            Path("/proc/self/status")
            .read_text(encoding="ascii")
            .partition(f"{field}:")[2]
            .split()[0]
        )
        / 1024
    )


def serve(subject: str, side: str, described: str, address: str = "") -> None:
    """Print the address, then hand over one page to connect, and after a line of input the whole
    prompt.
    """
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # engines print too
    case = Case(*json.loads(described))
    memories, pages = (
        [case.memory(side) for _ in range(1 if side == "prefill" else case.split)],
        case.order(side),
    )
    made = (Ours if subject == "kvpoll" else Theirs)(side, case, memories, address)
    print(made.address, file=answers)
    made.hand_over(1, pages[:1])
    print("connected", file=answers)
    sys.stdin.readline()
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # resets the peak
    before_mib, began_s, made.stall_s = resident_mib("VmRSS"), time.perf_counter(), 0.0
    made.hand_over(2, pages)
    found = {
        "s": time.perf_counter() - began_s,
        "stall_ms": 1000 * made.stall_s,
        "mib": resident_mib("VmHWM") - before_mib,
    }
    assert side == "prefill" or all(
        case.is_right(memory, rank) for rank, memory in enumerate(memories)
    ), "wrong bytes"
    print(json.dumps(found), file=answers)
    sys.stdin.readline()


def measure(subject: str, case: Case) -> dict[str, float]:
    """The larger figure of the two sides. It needs a network namespace of its own: see
    ``measured``.
    """
    with ExitStack() as stack:
        sides, address = [], ""
        for side in ("prefill", "decode"):
            command = children.command(
                sys.executable, "long_prompts", subject, side, json.dumps(case), address
            )
            sides.append(
                stack.enter_context(
                    subprocess.Popen(
                        command,
                        stdin=subprocess.PIPE,
                        stdout=subprocess.PIPE,
                        text=True,
                        bufsize=1,
                        env=children.environment(),
                    )
                )
            )
            stack.callback(sides[-1].kill)
            address = sides[-1].stdout.readline().strip()
        assert all(each.stdout.readline() for each in sides), "a side did not start"
        for each in sides:
            print(file=each.stdin)
        found = [json.loads(each.stdout.readline()) for each in sides]
    return {name: max(each[name] for each in found) for name in found[0]}


def measured(subject: str, case: Case) -> dict[str, float]:
    """``measure`` in a process of its own; for Mooncake, which listens everywhere, also in a
    network of its own.
    """
    python = ENGINES if subject == "sglang" else sys.executable
    namespace = LONELY if subject == "sglang" else ()
    said = subprocess.run(
        [*namespace, *children.command(python, "long_prompts", subject, json.dumps(case))],
        capture_output=True,
        text=True,
        env=children.environment(),
    )
    assert not said.returncode, said.stderr[-2000:]
    return dict(json.loads(said.stdout))


def long_prompts(rounds: Rounds) -> Iterator[Row]:
    """Every case once, whatever the number of rounds: together they take about ten minutes."""
    for case in itertools.starmap(
        Case, itertools.product((32 << 10, 128 << 10), (1, 16, 64), (1, 2))
    ):
        rounds.show_progress(str(case))
        ours = measured("kvpoll", case)
        yield Row(f"{case}: longest stall", ours["stall_ms"], " ms", most=STALL_BEFORE_MS / 100)
        yield Row(f"{case}: extra memory", ours["mib"], " MiB", most=256)
        per_layer = 2 * (case.pages if case.split == 1 else 2 * case.tokens)
        short = case._replace(layers=min(LAYERS, max(1, PEER_RANGES // per_layer)))
        note, ratio = f"80 layers take {ours['s']:.2f} s", None
        if ENGINES.exists():
            ours_s, theirs_s = (
                (ours if short == case else measured("kvpoll", short))["s"],
                measured("sglang", short)["s"],
            )
            note, ratio = (
                f"{note}; {short.layers} compared: {ours_s:.2f} s against {theirs_s:.2f} s",
                theirs_s / ours_s,
            )
        yield Row(f"{case}: beside SGLang's Mooncake classes", ratio, "x the speed", 2, note)
    million = Case(1 << 20, 1, 2, head_dim=8)
    rounds.show_progress(str(million))
    found = measured("kvpoll", million)
    yield Row(
        f"{million}: extra memory",
        found["mib"],
        " MiB",
        note=f"head size 8; stall {found['stall_ms']:.0f} ms",
        most=256,
    )


if __name__ == "__main__":
    if len(sys.argv) == 3:
        print(json.dumps(measure(sys.argv[1], Case(*json.loads(sys.argv[2])))), flush=True)
    else:
        serve(*sys.argv[1:])
    os._exit(0)  # engines leave threads that never end
