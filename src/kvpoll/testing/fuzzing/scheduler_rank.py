"""One process with a real SGLang scheduler, whose event loop runs one iteration at a time.

The rank takes the place of the tokenizer manager at the scheduler's sockets. It writes down what it observes as notes,
at once, so that they are not lost if the scheduler blocks or dies in the same iteration.
"""

from __future__ import annotations

import contextvars
import functools
import inspect
import json
import os
import threading
from array import array
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvpoll.testing.fuzzing.backend_driver import PORT
from kvpoll.testing.fuzzing.scheduler_launch import Launch, call_with, start_scheduler

# isort: split
import torch.distributed as distributed
import zmq
from sglang.srt.managers import io_struct
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.sampling.sampling_params import SamplingParams

from kvpoll.testing.fuzzing.scheduler_model import EmptyModel

PROMPT_TOKENS, ANSWER_TOKENS = 4, 2
COLLECTIVES: Final = ("all_reduce", "broadcast", "all_gather_into_tensor")
QUEUES: Final = {
    "prefill_bootstrap": ("disagg_prefill_bootstrap_queue.queue",),
    "prefill_inflight": ("disagg_prefill_inflight_queue", "disagg_prefill_transfer_queue"),
    "decode_prealloc": (
        "disagg_decode_prealloc_queue.queue", "disagg_decode_prealloc_queue.pending_reqs",
        "disagg_decode_prealloc_queue.retracted_queue",
    ),
    "decode_transfer": ("disagg_decode_transfer_queue.queue",),
    "waiting": ("waiting_queue",),
}  # fmt: skip
"""The attributes of a scheduler that hold requests, in any release."""


class Rank:
    """The driver calls the public methods. journal: a file in append mode, for lines of [node, what, values...]."""

    def __init__(self, launch: Launch, journal: int) -> None:
        self._name, self._journal = launch.node.name, journal
        self._gate = threading.Lock()  # the loop takes it in each iteration, and ``step`` releases it
        self._gate.acquire()
        self._requests: dict[str, tuple[Any, str]] = {}  # each with the name of its queue
        self._counts: Counter[str] = Counter()
        if not (launch.node.tp or launch.node.pp):
            self._connect(launch)
        loop = start_scheduler(launch)
        self._scheduler = loop.__self__  # type: ignore[attr-defined]
        self._capacity = self._free()
        self._watch(launch)
        thread = threading.Thread(target=contextvars.copy_context().run, args=(loop,), name="scheduler", daemon=True)
        thread.start()
        self._note("started", thread.native_id)

    def deliver(self, inputs: list[tuple[int, int | None]]) -> None:
        """Send requests to the scheduler, each as (number, room). Without a room, it is an abort."""
        for number, room in inputs:
            message = io_struct.AbortReq(rid=_rid(number)) if room is None else _request(number, room)
            getattr(io_struct, "sock_send", zmq.Socket.send_pyobj)(self._inputs, message)

    def step(self) -> None:
        """Let the event loop run its next iteration, as soon as it has finished the present one."""
        if self._gate.locked():
            self._gate.release()

    def survey(self) -> dict[str, int]:
        """What the scheduler holds now."""
        used = {name: self._capacity[name] - free for name, free in self._free().items()}
        return used | {f"{queue}_queue": len(self._members(queue)) for queue in QUEUES}

    def _note(self, what: str, *values: Any) -> None:
        os.write(self._journal, json.dumps([self._name, what, *values]).encode() + b"\n")

    # -- the tokenizer manager's sockets

    def _connect(self, launch: Launch) -> None:
        faulty = zmq.Socket.send

        def send(socket: Any, data: Any, flags: int = 0, *rest: Any, **options: Any) -> Any:
            """Message faults are for the network, not for the sockets inside a server."""
            if socket.last_endpoint.startswith(b"ipc://"):
                return zmq.backend.Socket.send(socket, data, flags)
            return faulty(socket, data, flags, *rest, **options)

        zmq.Socket.send = send  # type: ignore[method-assign, assignment]
        context: Any = zmq.Context()
        self._inputs, outputs = context.socket(zmq.PUSH), context.socket(zmq.PULL)
        self._inputs.bind(launch.address("scheduler_input_ipc_name"))
        outputs.bind(launch.address("tokenizer_ipc_name"))
        threading.Thread(target=self._read_outputs, args=(outputs,), daemon=True).start()

    def _read_outputs(self, outputs: Any) -> None:
        while True:
            output = getattr(io_struct, "sock_recv", zmq.Socket.recv_pyobj)(outputs)
            if isinstance(output, io_struct.AbortReq):
                self._note("answered", _number(output.rid), "aborted")
            elif isinstance(output, io_struct.BatchTokenIDOutput):
                for rid, reason in zip(output.rids or (), output.finished_reasons, strict=True):
                    if reason is not None:
                        self._note("answered", _number(rid), _cause(reason))

    # -- observations

    def _watch(self, launch: Launch) -> None:
        engine = launch.topology.engine(launch.node.side)
        _before(Scheduler, "process_input_requests", self._end_iteration)
        _before(Scheduler, "_add_request_to_queue", self._note_arrival)

        def forward(_: Any, tokens: Any, *rest: Any, **more: Any) -> None:
            self._note_collective(f"dp{launch.node.dp}", engine.tp * engine.pp, "forward", tokens.tolist())

        _before(EmptyModel, "forward", forward)
        for kind in COLLECTIVES:
            self._watch_collective(kind)

    def _watch_collective(self, kind: str) -> None:
        signature = inspect.signature(getattr(distributed, kind))

        def enter(*arguments: Any, **more: Any) -> None:
            given = signature.bind(*arguments, **more).arguments
            group: Any = given.get("group") or distributed.group.WORLD
            tensor = next(iter(given.values()))
            if group.size() > 1:
                ranks = "-".join(map(str, distributed.get_process_group_ranks(group)))
                self._note_collective(f"group{group.group_name}:{ranks}", group.size(), kind, list(tensor.shape))

        _before(distributed, kind, enter)

    def _note_collective(self, group: str, ranks: int, kind: str, shape: list[int]) -> None:
        self._note("entered", group, self._counts[group], kind, shape, ranks)
        self._counts[group] += 1

    def _note_arrival(self, _: Any, request: Any, *rest: Any, **more: Any) -> None:
        if request.rid not in self._requests:
            self._requests[request.rid] = request, ""
            self._note("opened", _number(request.rid))

    def _end_iteration(self, *_: Any) -> None:
        """Note the requests that have moved, and wait for the next ``step``."""
        places = {request.rid: queue for queue in QUEUES for request in self._members(queue)}
        for rid, (request, before) in list(self._requests.items()):
            if (after := places.get(rid, "")) != before:
                self._requests[rid] = request, after
                self._note("moved", _number(rid), before, after)
            if not after and not self._is_running(request):
                del self._requests[rid]
                reason = request.finished_reason
                self._note("closed", _number(rid), _cause(reason.to_json()) if reason else "aborted")
        self._gate.acquire()

    def _members(self, queue: str) -> list[Any]:
        found: list[Any] = []
        for path in QUEUES[queue]:
            holder = self._scheduler
            for name in path.split("."):
                holder = getattr(holder, name, None)
            found += holder or ()
        return [getattr(entry, "req", entry) for entry in found]

    def _is_running(self, request: Any) -> bool:
        scheduler = self._scheduler
        batches: Iterable[Any] = (scheduler.running_batch, scheduler.last_batch, *getattr(scheduler, "mbs", ()))
        return not request.finished() and any(each is request for batch in batches if batch for each in batch.reqs)

    def _free(self) -> dict[str, int]:
        pools = {
            "kv_tokens": self._scheduler.token_to_kv_pool_allocator,
            "request_slots": self._scheduler.req_to_token_pool,
            "metadata_rows": self._scheduler.req_to_metadata_buffer_idx_allocator,
        }
        return {name: int(pool.available_size()) for name, pool in pools.items()}


def _before(owner: Any, name: str, hook: Callable[..., None]) -> None:
    """Call ``hook`` with the arguments of each call of a function, before the function itself."""
    function = getattr(owner, name)

    @functools.wraps(function)
    def hooked(*arguments: Any, **more: Any) -> Any:
        hook(*arguments, **more)
        return function(*arguments, **more)

    setattr(owner, name, hooked)


def _request(number: int, room: int) -> Any:
    kind, prompt = io_struct.TokenizedGenerateReqInput, [number] * PROMPT_TOKENS
    sampling = SamplingParams(max_new_tokens=ANSWER_TOKENS, temperature=0, ignore_eos=True)
    sampling.normalize(None)
    is_array = "array" in str(inspect.signature(kind).parameters["input_ids"].annotation)
    return call_with(
        kind,
        rid=_rid(number),
        input_ids=array("q", prompt) if is_array else prompt,
        sampling_params=sampling,
        return_logprob=False,
        logprob_start_len=-1,
        top_logprobs_num=0,
        stream=False,
        bootstrap_host="127.0.0.1",
        bootstrap_port=PORT,
        bootstrap_room=room,
    )


def _rid(number: int) -> str:
    """All have the same length, because SGLang aborts by prefix."""
    return f"r{number:03}"


def _number(rid: str) -> int:
    return int(rid[1:])


def _cause(reason: dict[str, Any]) -> str | None:
    return str(reason["message"] or "aborted") if reason["type"] == "abort" else None
