"""Records vLLM's calls of a connector, and checks what the connector returns.

The rules are from the docstrings of ``KVConnectorBase_V1`` and from the assertions of the
scheduler's ``_update_from_kv_xfer_finished``. Several mistakes fail one such assertion, and the
rules tell them apart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from kvpoll.fuzzing.checks.calls import AFTER_STOP, Calls, Position, brief, signature
from kvpoll.fuzzing.checks.sources import definition
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.system.rebinding import around

SENDING, RECVING, FAILED = "finished_sending", "finished_recving", "failed_recving"
MATCHING: Final = "get_num_new_matched_tokens"
SCHEDULER_CALLS: Final = (
    MATCHING,
    "update_state_after_alloc",
    "request_finished",
    "request_finished_all_groups",
)


class Contract:
    """Watches the connectors of one started engine. workers: their connectors. jobs: by
    request id.
    """

    def __init__(
        self, calls: Calls, scheduler: Any, workers: list[Any], jobs: Mapping[str, Job]
    ) -> None:
        self._calls, self._scheduler, self._jobs = calls, scheduler, jobs
        # by kind and request: when the scheduler got the report
        self._reported: dict[tuple[str, str], Position] = {}
        self._reporters: dict[tuple[str, str], str] = {}  # the code that made it
        self._ranks: dict[tuple[str, str], set[str]] = {}  # the workers that have made it
        self._loading: set[str] = set()
        # The length of each prompt whose logprobs are wanted, as its client has sent it.
        self._scored_tokens: dict[str, int] = {}
        self._output_tokens = Counter[str]()
        self._stop_tokens: dict[str, list[int]] = {}
        self._stopped: set[str] = set()
        self._counts_ranks = not scheduler.connector.get_finished_count()
        around(scheduler, "add_request", self._add)
        around(scheduler.connector, "update_connector_output", self._update)
        for connector in _members(scheduler.connector):
            for name in SCHEDULER_CALLS:
                _watch(connector, name, self._call)
            _watch(connector, "reset_cache", self._note)
        name = (
            "get_transfer_results"
            if hasattr(workers[0], "get_transfer_results")
            else "get_finished"
        )
        self._outer = definition(getattr(workers[0], name))
        for worker in workers:
            for connector in _members(worker):
                _watch(connector, name, partial(self._results, connector is worker))
            _watch(worker, "get_block_ids_with_load_errors", self._note)

    def count_output(self, output: Any) -> None:
        """Check that a client gets each token once, also one that the connector has emitted."""
        rid = output.request_id
        self._output_tokens[rid] += len(output.new_token_ids)
        has_reached_limit = str(output.finish_reason) == "length"
        if has_reached_limit and self._output_tokens[rid] != self._jobs[rid].request.answer:
            self._breach(self._calls.now(), rid, "losing or repeating an output token", "")
        for token in output.new_token_ids:
            if rid in self._stopped:
                self._breach(self._calls.now(), rid, AFTER_STOP, "")
            if token in self._stop_tokens.get(rid, ()):
                self._stopped.add(rid)

    def _add(self, add: Callable[[Any], None], request: Any) -> None:
        fields = {
            name: getattr(request, name)
            for name in ("num_prompt_tokens", "max_tokens", "kv_transfer_params")
        }
        call = signature("Scheduler.add_request", [request.request_id], fields)
        self._calls.add(self._calls.now(), self._jobs.get(request.request_id), call, "", "")
        if request.sampling_params.prompt_logprobs is not None:
            self._scored_tokens[request.request_id] = request.num_prompt_tokens
        if not request.sampling_params.min_tokens:
            self._stop_tokens[request.request_id] = request.sampling_params.stop_token_ids or []
        add(request)

    def _note(self, name: str, code: str, method: Callable[[], object]) -> object:
        if result := method():
            self._calls.add(self._calls.now(), None, f"{name}()", brief(result), code)
        return result

    def _call(
        self,
        name: str,
        code: str,
        method: Callable[..., Any],
        request: Any,
        *rest: Any,
        **more: Any,
    ) -> Any:
        at, rid, outcome = self._calls.now(), request.request_id, "raises"
        shown = [each.get_block_ids() if hasattr(each, "get_block_ids") else each for each in rest]
        call, is_match = (
            signature(name, [request.status, *shown], more).replace("(", "(request ", 1),
            name.endswith(MATCHING),
        )
        try:
            result = method(request, *rest, **more)
            outcome = "" if result is None else brief(result)
        finally:
            self._calls.add(at, self._jobs.get(rid), call, outcome, code, is_poll=is_match)
        if request.num_prompt_tokens < self._scored_tokens.get(rid, 0):
            self._breach(at, rid, "shortening a prompt whose logprobs are wanted", code)
        if is_match and result[0] == 0 and result[1]:
            self._breach(at, rid, "an asynchronous load of 0 tokens", code)
        elif (
            is_match
            and not 0 <= (result[0] or 0) <= request.num_tokens - [*rest, *more.values()][0]
        ):
            self._breach(at, rid, "matching tokens that the request does not have", code)
        elif is_match and result[1]:
            # after a preemption or a failed load, a request may load again
            self._loading.add(rid)
            self._reported.pop((RECVING, rid), None)
            self._ranks.pop((RECVING, rid), None)
        return result

    def _results(
        self,
        is_outer: bool,
        name: str,
        code: str,
        method: Callable[..., Any],
        *rest: Any,
        **more: Any,
    ) -> Any:
        result = method(*rest, **more)
        reports = (
            dict(zip((SENDING, RECVING), result, strict=False)) if isinstance(result, tuple) else {}
        )
        for kind in (FAILED, RECVING, SENDING):
            for rid in sorted(getattr(result, kind, reports.get(kind)) or ()):
                self._calls.add(
                    at := self._calls.now(), self._jobs.get(rid), f"{name}()", kind, code
                )
                reporter = self._reporters.setdefault((kind, rid), code)
                # vLLM would count it for another rank
                if is_outer and kind != FAILED and self._counts_ranks:
                    if at.node in self._ranks.setdefault((kind, rid), set()):
                        self._breach(at, rid, f"reporting {kind} twice", reporter)
                    self._ranks[kind, rid].add(at.node)
        return result

    def _update(self, update: Callable[[Any], None], output: Any) -> None:
        """The connector may still change the reports here, so they are checked afterwards."""
        update(output)
        freed = set[str]()
        for kind in (RECVING, SENDING):
            for rid in sorted(getattr(output, kind) or ()):
                at, request = (
                    self._calls.now(),
                    None if rid in freed else self._scheduler.requests.get(rid),
                )
                self._calls.add(
                    at, self._jobs.get(rid), f"Scheduler.update_from_output({kind})", "", ""
                )
                self._check(at, kind, rid, request)
                self._reported[kind, rid] = at
                if request is not None and request.is_finished():
                    freed.add(rid)

    def _check(self, at: Position, kind: str, rid: str, request: Any) -> None:
        code = self._reporters.get((kind, rid), self._outer)
        other = self._reported.get((SENDING if kind == RECVING else RECVING, rid))
        if (kind, rid) in self._reported:
            self._breach(at, rid, f"reporting {kind} twice", code)
        elif request is None and other and rid in self._loading:
            # the first report has freed the blocks
            rule = f"reporting both {RECVING} and {SENDING}"
            self._calls.breach(other, self._jobs.get(rid), rule, "FINISHED", self._outer)
        elif kind == RECVING and not (
            request and (request.is_finished() or "REMOTE_KVS" in request.status.name)
        ):
            self._breach(at, rid, f"reporting {kind} without an asynchronous load", code)
        elif kind == SENDING and not (request and request.is_finished()):
            self._breach(
                at, rid, f"reporting {kind} unless request_finished has returned True", code
            )
        elif kind == RECVING and not request.is_finished():
            self._loading.discard(rid)

    def _breach(self, at: Position, rid: str, rule: str, code: str) -> None:
        request = self._scheduler.requests.get(rid)
        state = request.status.name if request else "freed" if rid in self._jobs else "unknown"
        self._calls.breach(at, self._jobs.get(rid), rule, state, code)


def _members(connector: Any) -> Iterator[Any]:
    """A connector, and those in it if it is a MultiConnector."""
    yield connector
    for each in getattr(connector, "_connectors", ()):
        yield from _members(each)


def _watch(connector: Any, name: str, hook: Callable[..., Any]) -> None:
    """The hook gets the method's name and place, the method, and its arguments."""
    if method := getattr(connector, name, None):
        if method.__module__.endswith("v1.base") and name == "get_transfer_results":
            method = connector.get_finished
        around(
            connector, name, partial(hook, f"{type(connector).__name__}.{name}", definition(method))
        )
