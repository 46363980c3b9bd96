"""Takes the place of an engine's tokenizer manager and DP controller, at the sockets of its
schedulers.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import threading
from array import array
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import zmq

from kvpoll.fuzzing.case import Node
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.calls import AFTER_STOP
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang import fields, host, launch, options
from kvpoll.spec import trace

# isort: split
from sglang.srt.managers import io_struct

if TYPE_CHECKING:
    from kvpoll.fuzzing.sglang.driver import SchedulerCluster

OUT_OF_MEMORY: Final = "Out of memory even after retracting"
"""Decode reserves few tokens for an answer here, so that it retracts. It may then abort its last
running request.
"""


class Front:
    """It lives in the process of the engine's first rank. A request's id is its side and the number
    of its job.
    """

    def __init__(self, cluster: SchedulerCluster, node: Node) -> None:
        self._cluster, self._node, self._inputs = cluster, node, list[Any]()
        # by id: takes the cause of a failure
        self._clients: dict[str, Callable[[str | None], None]] = {}
        self._aborted: set[str] = set()
        self._context: Any = zmq.Context()
        self._outputs: Any = self._context.socket(zmq.PULL)
        vars(self._outputs)["changed"][self._read_outputs] = None
        for dp in range(cluster.case.topology.engine(node.side).dp):
            self._inputs.append(self._context.socket(zmq.PUSH))
            self._inputs[-1].bind(launch.address(node._replace(dp=dp), "scheduler_input_ipc_name"))
            self._outputs.bind(launch.address(node._replace(dp=dp), "tokenizer_ipc_name"))
        self._held: list[Callable[[], None]] | None = None
        if node.side == "prefill":
            threading.Thread(target=self._listen, daemon=True).start()

    def submit(self, job: Job) -> None:
        """Send a request. The side that is to reject it finds it too long."""
        side = self._node.side
        self._clients[self._rid(job)] = lambda cause: self._cluster.ended.append((side, job, cause))
        prompt = tags.prompt(job) + [0] * options.CONTEXT_TOKENS * (
            job.request.route == f"{side}_rejects"
        )
        self._generate(job, self._rid(job), prompt, job.request.answer, job.dp(side))

    def abort(self, job: Job) -> None:
        """Abort a request, once."""
        if job.rid not in self._aborted:
            self._aborted.add(job.rid)
            self._abort(self._rid(job))

    def command(self, kind: str, begins: bool) -> None:
        """Flush the cache, or pause and continue. New requests wait here while the engine is
        paused.
        """
        if kind == "flush":
            if begins:
                self._send(io_struct.FlushCacheReqInput())
        elif begins:
            self._held = []
            self._send(io_struct.PauseGenerationReqInput(mode="retract"))
        elif (held := self._held) is not None:
            self._held = None
            self._send(
                host.call_with(io_struct.ContinueGenerationReqInput, torch_empty_cache=False)
            )
            for send in held:
                send()

    def _rid(self, job: Job) -> str:
        """All have the same length, because SGLang aborts by prefix."""
        return f"{self._node.side}-{job.number:03}"

    def _abort(self, rid: str) -> None:
        if rid in self._clients:
            self._send(io_struct.AbortReq(rid=rid))

    def _send(self, message: Any, dp: int = 0) -> None:
        """With DP attention, the first DP rank receives all but requests, and broadcasts them."""
        getattr(io_struct, "sock_send", zmq.Socket.send_pyobj)(self._inputs[dp], message)
        self._cluster.stir(self._node)

    def _generate(
        self, job: Job, rid: str, prompt: list[int], count: int, dp: int, **more: Any
    ) -> None:
        kind = io_struct.TokenizedGenerateReqInput
        body = {
            "return_logprob": "logprobs" in self._cluster.case.setup.options and job.number % 2 == 0
        }
        body |= self._cluster.body(job)
        is_array = "array" in str(host.parameters_of(kind)["input_ids"].annotation)
        request = host.call_with(
            kind,
            rid=rid,
            input_ids=array("q", prompt) if is_array else prompt,
            bootstrap_host="127.0.0.1",
            bootstrap_port=options.BOOTSTRAP_PORT + job.engine("prefill"),
            bootstrap_room=job.room,
            **fields.tokenized(more or body, count),
        )
        if self._held is None:
            self._send(request, dp)
        else:
            self._held.append(partial(self._send, request, dp))

    def _read_outputs(self) -> None:
        """This runs in the scheduler that has sent them, so no fault of a thread delays it."""
        while self._outputs.is_open and self._outputs.get(zmq.EVENTS) & zmq.POLLIN:
            output = getattr(io_struct, "sock_recv", zmq.Socket.recv_pyobj)(self._outputs)
            if isinstance(output, io_struct.AbortReq):
                self._answer(output.rid, output.finished_reason or {"type": "abort"}, ())
            elif isinstance(output, io_struct.BatchTokenIDOutput) and output.rids:
                tokens = getattr(
                    io_struct, "row_output_ids", lambda output, row: output.output_ids[row]
                )
                for row, rid in enumerate(output.rids):
                    self._check_stop(rid, output.completion_tokens[row])
                    self._answer(rid, output.finished_reasons[row], tokens(output, row))

    def _check_stop(self, rid: str, generated: int) -> None:
        """The model always answers with one token, so a request that stops at it gets only one."""
        if generated > 1 and rid in self._clients:
            job = self._cluster.job_of(rid)
            if "stop_token" in job.request.fields:
                calls = self._cluster.calls
                calls.breach(calls.now(), job, AFTER_STOP, state="running", code="")

    def _answer(self, rid: str, reason: dict[str, Any] | None, tokens: Any) -> None:
        if rid in self._clients:
            if self._node.side == "decode" and not (reason and cause_of(reason)):
                self._cluster.memory.check_output(self._cluster.job_of(rid), tokens)
            if reason and str(cause_of(reason)).startswith(OUT_OF_MEMORY):
                self._cluster.emit(
                    trace.GivenUp, self._node.name, self._cluster.job_of(rid).pair, "out_of_memory"
                )
            if reason:
                self._clients.pop(rid)(cause_of(reason))

    # -- /generate, with which decode has a retracted request computed again

    def _listen(self) -> None:
        listener = socket.create_server(("127.0.0.1", options.api_port(self._node)))
        while True:
            threading.Thread(target=self._serve, args=listener.accept()[:1], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        def respond(cause: str | None) -> None:
            status, text = 500 if cause else 200, json.dumps(cause)
            head = f"HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: {len(text)}\r\n\r\n"
            with contextlib.suppress(OSError):
                connection.sendall((head + text).encode())

        with connection, connection.makefile("rb") as file:
            if not file.readline():
                return
            body = json.loads(file.read(int(http.client.parse_headers(file)["Content-Length"])))
            rid, dp = body["rid"], body.get("routed_dp_rank")
            if self._clients.setdefault(rid, respond) is not respond:
                respond("a request with this id is running")
                return
            job, named = self._cluster.job_of(rid), body.get("disagg_prefill_dp_rank")
            dp = job.room % len(self._inputs) if dp is None else dp
            keys = {
                name: body[name]
                for name in ("cache_salt", "extra_key", "priority")
                if body.get(name) is not None
            }
            self._generate(job, rid, body["input_ids"], 1, dp, disagg_prefill_dp_rank=named, **keys)
            file.read()
            if self._clients.get(rid) is respond:  # the client has left
                self._abort(rid)


def cause_of(reason: dict[str, Any]) -> str | None:
    """Why a request with this ``finish_reason`` has failed, if it has. SGLang's text before the
    backend's is cut.
    """
    text = str(reason.get("message") or "aborted").rpartition("with exception ")[2]
    return (
        re.sub(r"^KVTransferError\(.*?\): ", "", text)[:200] if reason["type"] == "abort" else None
    )
