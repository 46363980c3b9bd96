"""One side of SGLang's own handshakes, for ``handshakes.py``: what a scheduler does, around its
unmodified classes.

It runs in the interpreter that has SGLang 0.5.23. The engine that copies is process_vm_writev,
which costs microseconds; a real one would cost more. One loop polls all requests, and rests 0.1 ms
when nothing has moved: of the pauses that were tried the fastest, or a twentieth from it.
"""

import ctypes
import gc
import json
import os
import sys
import time
from typing import Any

import numpy as np
from support import engine_on_cpu as engine
from support.engine_on_cpu import KVPoll

PAGES_EACH, IDLE_S, LIMIT_S = 4, 1e-4, 60.0
engine.PAGES, engine.PAGE_BYTES, engine.SLOTS, engine.LAYERS = 1024, 256, 256, 2


class Vector(ctypes.Structure):
    """struct iovec."""

    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


class Copier(engine.Copier):
    """Writes into the memory of the process that its session names."""

    write = ctypes.CDLL(None, use_errno=True).process_vm_writev

    def __init__(self) -> None:
        self.session = f"127.0.0.1:{os.getpid()}"

    def batch_transfer_sync(
        self, session: str, sources: list[int], targets: list[int], lengths: list[int]
    ) -> int:
        here, there = (
            (Vector * len(lengths))(
                *[Vector(int(at), int(size)) for at, size in zip(side, lengths, strict=True)]
            )
            for side in (sources, targets)
        )
        written = self.write(
            int(session.rpartition(":")[2]), here, len(lengths), there, len(lengths), 0
        )
        return 0 if written == sum(map(int, lengths)) else -1


class Side:
    """The manager of one side, and its requests."""

    def __init__(self, side: str, address: str) -> None:
        self.is_prefill = side == "prefill"
        self.address = address or f"127.0.0.1:{engine.free_port()}"
        port = int(self.address.rpartition(":")[2])
        engine.Copier = Copier
        arguments = engine.configure(port, load_balance_method="follow_bootstrap_room")
        self.server = engine.start_bootstrap(port) if self.is_prefill else None
        self.memory = engine.Memory()
        mode = getattr(engine.DisaggregationMode, side.upper())
        self.manager = engine.CopyingManager(self.memory.described(), mode, arguments)
        if not self.is_prefill:
            engine.until(
                lambda: self.manager.try_ensure_parallel_info(self.address), "the topology", LIMIT_S
            )

    def admit(self, room: int) -> Any:
        """This side's end of a request."""
        if self.is_prefill:
            return engine.MooncakeKVSender(self.manager, self.address, room)
        end = engine.MooncakeKVReceiver(self.manager, self.address, room)
        end.init(0)
        return end

    def give(self, end: Any, room: int, slot: int) -> None:
        """It waits for pages: publish them, or send them."""
        pages = np.arange(slot * PAGES_EACH, (slot + 1) * PAGES_EACH, dtype=np.int32)
        if not self.is_prefill:
            end.send_metadata(pages, aux_index=slot, state_indices=None, decode_prefix_len=0)
            return
        self.memory.metadata.bootstrap_room[slot, 0] = room
        end.pop_decode_prefix_len()
        end.init(PAGES_EACH, aux_index=slot)
        end.send(pages)

    def drive(self, first: int, requests: int, window: int) -> dict[str, Any]:
        """``requests`` handshakes, ``window`` at once, by one loop that polls them all."""
        latency_s: list[float] = []
        live: dict[int, tuple[Any, int, float]] = {}
        given, free, rooms = set[int](), list(range(window)), iter(range(first, first + requests))
        began = time.perf_counter()
        while len(latency_s) < requests:
            moved = False
            while free and (room := next(rooms, None)) is not None:
                live[room] = (self.admit(room), free.pop(), time.perf_counter())
            for room, (end, slot, since) in list(live.items()):
                poll = end.poll()
                if poll == KVPoll.Failed or time.perf_counter() - began > LIMIT_S:
                    sys.exit(
                        f"room {room}: {engine.name(poll)} after {len(latency_s)} of {requests} handshakes"
                    )
                if poll == KVPoll.WaitingForInput and room not in given:
                    self.give(end, room, slot)
                    given.add(room)
                elif poll == KVPoll.Success:
                    end.clear()
                    latency_s.append(time.perf_counter() - since)
                    free.append(live.pop(room)[1])
                else:
                    continue
                moved = True
            if not moved:
                time.sleep(IDLE_S)
        return {"wall_s": time.perf_counter() - began, "latency_s": latency_s}


if __name__ == "__main__":
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # what SGLang prints
    made = Side(*sys.argv[1:3])
    print(json.dumps({"ready": made.address}), file=answers)
    for line in sys.stdin:
        gc.collect()
        gc.freeze()
        print(json.dumps(made.drive(**json.loads(line))), file=answers)
    os._exit(0)  # SGLang leaves threads that never end
