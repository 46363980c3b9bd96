"""Replaces an engine's tokenizer manager and DP controller, at the sockets of its schedulers."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import threading
from array import array
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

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
    from kvpoll.fuzzing.sglang.cluster import SGLangCluster

OUT_OF_MEMORY: Final = "Out of memory even after retracting"
"""How SGLang's reason begins when decode aborts its last running request.

That is no violation: decode reserves few tokens for an answer here, so that it retracts.
"""

CAUSE_CHARS_MAX: Final = 200

FinishReason = Mapping[str, object]
"""SGLang's ``finish_reason``, as JSON."""

Respond = Callable[[str | None], None]
"""Ends a request for its client. It takes the cause of the failure, or None after a success."""


class Front:
    """Sends requests to an engine's schedulers, and reads their output.

    It lives in the process of the engine's first rank.
    """

    def __init__(self, cluster: SGLangCluster, node: Node) -> None:
        self._cluster = cluster
        self._node = node
        self._clients: dict[str, Respond] = {}  # By SGLang's request id.
        self._aborted: set[str] = set()
        # While the engine is paused: the sends of the requests that wait here.
        self._held: list[Callable[[], None]] | None = None

        self._context = zmq.Context()
        self._inputs: list[zmq.Socket[bytes]] = []  # By DP rank.
        self._outputs = self._context.socket(zmq.PULL)
        # The stand-in socket calls its listeners when a message arrives, so no thread is needed.
        vars(self._outputs)["changed"][self._read_outputs] = None
        for dp in range(cluster.case.topology.engine(node.side).dp):
            leader = node._replace(dp=dp)
            self._inputs.append(self._context.socket(zmq.PUSH))
            self._inputs[dp].bind(launch.address(leader, "scheduler_input_ipc_name"))
            self._outputs.bind(launch.address(leader, "tokenizer_ipc_name"))
        if node.side == "prefill":
            threading.Thread(target=self._listen, daemon=True).start()

    def submit(self, job: Job) -> None:
        """Send a request. If this side is to reject it, the prompt is made too long."""
        side = self._node.side
        rid = self._rid(job)
        self._clients[rid] = lambda cause: self._cluster.ended.append((side, job, cause))
        prompt = tags.prompt(job)
        if job.request.route == f"{side}_rejects":
            prompt = prompt + [0] * options.CONTEXT_TOKENS
        self._generate(job, rid, prompt, job.request.answer, job.dp(side), self._body(job))

    def abort(self, job: Job) -> None:
        """Abort a request, once."""
        if job.rid not in self._aborted:
            self._aborted.add(job.rid)
            self._abort(self._rid(job))

    def command(self, kind: str, begins: bool) -> None:
        """Flush the cache, or begin or end a pause."""
        if kind == "flush":
            if begins:
                self._send(io_struct.FlushCacheReqInput())
        elif begins:
            self._held = []
            self._send(io_struct.PauseGenerationReqInput(mode="retract"))
        else:
            self._continue()

    def _continue(self) -> None:
        held = self._held
        if held is None:
            return
        self._held = None
        self._send(host.call_with(io_struct.ContinueGenerationReqInput, torch_empty_cache=False))
        for send in held:
            send()

    def _rid(self, job: Job) -> str:
        """Return SGLang's id for a job. All have one length, because SGLang aborts by prefix."""
        return f"{self._node.side}-{job.number:03}"

    def _abort(self, rid: str) -> None:
        if rid in self._clients:
            self._send(io_struct.AbortReq(rid=rid))

    def _send(self, message: object, dp: int = 0) -> None:
        """With DP attention, the first DP rank receives all but requests, and broadcasts them."""
        # Older releases send pickles.
        send = getattr(io_struct, "sock_send", zmq.Socket.send_pyobj)
        send(self._inputs[dp], message)
        self._cluster.mark_active(self._node)

    def _body(self, job: Job) -> dict[str, Any]:
        """With the option "logprobs", every other request asks for them, so batches are mixed."""
        has_option = "logprobs" in self._cluster.case.setup.options
        return {"return_logprob": has_option and job.number % 2 == 0} | self._cluster.body(job)

    def _generate(
        self, job: Job, rid: str, prompt: list[int], new_tokens: int, dp: int, body: dict[str, Any]
    ) -> None:
        request_class = io_struct.TokenizedGenerateReqInput
        takes_array = "array" in str(host.parameters_of(request_class)["input_ids"].annotation)
        request = host.call_with(
            request_class,
            rid=rid,
            input_ids=array("q", prompt) if takes_array else prompt,
            bootstrap_host="127.0.0.1",
            bootstrap_port=options.BOOTSTRAP_PORT + job.engine("prefill"),
            bootstrap_room=job.room,
            **fields.tokenized(body, new_tokens),
        )
        if self._held is None:
            self._send(request, dp)
        else:
            self._held.append(partial(self._send, request, dp))

    # -- the schedulers' output

    def _read_outputs(self) -> None:
        """This runs in the scheduler that has sent them, so no fault of a thread delays it."""
        receive = getattr(io_struct, "sock_recv", zmq.Socket.recv_pyobj)
        while self._outputs.is_open and cast(int, self._outputs.get(zmq.EVENTS)) & zmq.POLLIN:
            output = receive(self._outputs)
            if isinstance(output, io_struct.AbortReq):
                self._take_output(output.rid, output.finished_reason or {"type": "abort"}, ())
            elif isinstance(output, io_struct.BatchTokenIDOutput) and output.rids:
                for row, rid in enumerate(output.rids):
                    self._check_stop(rid, output.completion_tokens[row])
                    self._take_output(rid, output.finished_reasons[row], _tokens_of(output, row))

    def _check_stop(self, rid: str, generated: int) -> None:
        """The model always answers with one token, so a request that stops at it gets only one."""
        if generated <= 1 or rid not in self._clients:
            return
        job = self._cluster.job_of(rid)
        if "stop_token" in job.request.fields:
            calls = self._cluster.calls
            calls.breach(calls.now(), job, AFTER_STOP, state="running", code="")

    def _take_output(self, rid: str, reason: FinishReason | None, tokens: Iterable[int]) -> None:
        """Check a request's new tokens. If it has a finish reason, end it for its client."""
        if rid not in self._clients:
            return
        job = self._cluster.job_of(rid)
        cause = cause_of(reason) if reason else None
        if self._node.side == "decode" and not cause:
            self._cluster.memory.check_output(job, tokens)
        if cause and cause.startswith(OUT_OF_MEMORY):
            self._cluster.emit(trace.GivenUp, self._node.name, job.pair, "out_of_memory")
        if reason:
            respond = self._clients.pop(rid)
            respond(cause)

    # -- /generate, with which decode has a retracted request computed again

    def _listen(self) -> None:
        listener = socket.create_server(("127.0.0.1", options.api_port(self._node)))
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        respond = partial(_respond_over_http, connection)
        with connection, connection.makefile("rb") as file:
            if not file.readline():
                return
            headers = http.client.parse_headers(file)
            body = json.loads(file.read(int(headers["Content-Length"])))
            rid = body["rid"]
            if rid in self._clients:
                respond("a request with this id is running")
                return
            self._clients[rid] = respond
            self._recompute(rid, body)
            file.read()  # Returns when the client closes the connection.
            has_left_early = self._clients.get(rid) is respond
            if has_left_early:
                self._abort(rid)

    def _recompute(self, rid: str, body: dict[str, Any]) -> None:
        # From SGLang 1.0.2 on, decode chooses another room.
        job = self._cluster.job_of(rid)._replace(room=body["bootstrap_room"])
        dp = body.get("routed_dp_rank")
        if dp is None:
            dp = job.room % len(self._inputs)
        passed_on = {"disagg_prefill_dp_rank": body.get("disagg_prefill_dp_rank")}
        for name in ("cache_salt", "extra_key", "priority"):
            if body.get(name) is not None:
                passed_on[name] = body[name]
        self._generate(job, rid, body["input_ids"], new_tokens=1, dp=dp, body=passed_on)


def _respond_over_http(connection: socket.socket, cause: str | None) -> None:
    status = 500 if cause else 200
    text = json.dumps(cause)
    head = f"HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: {len(text)}\r\n\r\n"
    with contextlib.suppress(OSError):
        connection.sendall((head + text).encode())


def _tokens_of(output: io_struct.BatchTokenIDOutput, row: int) -> Iterable[int]:
    """Return a request's new tokens. Newer releases have a function for that."""
    read_row = getattr(io_struct, "row_output_ids", None)
    tokens: Iterable[int] = read_row(output, row) if read_row else output.output_ids[row]
    return tokens


def cause_of(reason: FinishReason) -> str | None:
    """Return why a request has failed, without SGLang's text around the backend's, or else None."""
    if reason["type"] != "abort":
        return None
    message = str(reason.get("message") or "aborted")
    exception = message.rpartition("with exception ")[2]
    return re.sub(r"^KVTransferError\(.*?\): ", "", exception)[:CAUSE_CHARS_MAX]
