"""Records vLLM's calls of a connector, and checks what the connector returns.

The rules are from the docstrings of ``KVConnectorBase_V1`` and from the assertions of the
scheduler's ``_update_from_kv_xfer_finished``. Several mistakes fail one such assertion, and the
rules tell them apart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from kvpoll.fuzzing.checks.calls import AFTER_STOP, Calls, Position, brief, signature
from kvpoll.fuzzing.checks.sources import definition
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.system.rebinding import around

if TYPE_CHECKING:
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.engine import EngineCoreOutput
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request

ResultT = TypeVar("ResultT")

# The kinds of a worker's report, named as the attributes of ``KVConnectorOutput``.
SENDING: Final = "finished_sending"
RECVING: Final = "finished_recving"
FAILED: Final = "failed_recving"

MATCHING: Final = "get_num_new_matched_tokens"
OTHER_SCHEDULER_CALLS: Final = (
    "update_state_after_alloc",
    "request_finished",
    "request_finished_all_groups",
)

NO_CODE: Final = ""
"""The place of a call or a breach for which no line of a connector is known."""


class Watched(NamedTuple):
    """A connector's method: its name with its class, and the place of its definition."""

    name: str
    code: str


class Report(NamedTuple):
    """A report that a request's transfer has ended. kind: SENDING, RECVING or FAILED."""

    kind: str
    rid: str


class Contract:
    """Checks the connectors of one started engine.

    * workers: the connector of each worker.
    * jobs: by request id.
    """

    def __init__(
        self,
        calls: Calls,
        scheduler: Scheduler,
        workers: list[KVConnectorBase_V1],
        jobs: Mapping[str, Job],
    ) -> None:
        self._calls = calls
        self._scheduler = scheduler
        self._jobs = jobs

        self._received_at: dict[Report, Position] = {}  # When the scheduler got each report.
        self._reporting_code: dict[Report, str] = {}
        self._reporting_ranks: dict[Report, set[str]] = {}
        self._loading: set[str] = set()  # The requests with an asynchronous load.
        # Unless the connector names a number of reports, vLLM expects one from each rank.
        self._expects_each_rank = not scheduler.connector.get_finished_count()

        # The length of each prompt whose logprobs are wanted, as its client has sent it.
        self._scored_tokens: dict[str, int] = {}
        self._output_tokens = Counter[str]()
        self._stop_tokens: dict[str, list[int]] = {}
        self._stopped: set[str] = set()

        self._watch_scheduler()
        # Older releases have only ``get_finished``.
        is_newer = hasattr(workers[0], "get_transfer_results")
        results_method = "get_transfer_results" if is_newer else "get_finished"
        self._outermost_code = definition(getattr(workers[0], results_method))
        for worker in workers:
            for connector in _members(worker):
                is_outermost = connector is worker
                _watch(connector, results_method, partial(self._transfer_results, is_outermost))
            _watch(worker, "get_block_ids_with_load_errors", self._record_if_true)

    def _watch_scheduler(self) -> None:
        around(self._scheduler, "add_request", self._add_request)
        around(self._scheduler.connector, "update_connector_output", self._update_output)
        for connector in _members(self._scheduler.connector):
            _watch(connector, MATCHING, self._match)
            for name in OTHER_SCHEDULER_CALLS:
                _watch(connector, name, self._call)
            _watch(connector, "reset_cache", self._record_if_true)

    def count_output(self, output: EngineCoreOutput) -> None:
        """Check that a client gets each token once, also one that the connector has emitted."""
        rid = output.request_id
        self._output_tokens[rid] += len(output.new_token_ids)
        has_reached_limit = str(output.finish_reason) == "length"
        if has_reached_limit and self._output_tokens[rid] != self._jobs[rid].request.answer:
            self._breach(self._calls.now(), rid, "losing or repeating an output token", NO_CODE)
        for token in output.new_token_ids:
            if rid in self._stopped:
                self._breach(self._calls.now(), rid, AFTER_STOP, NO_CODE)
            if token in self._stop_tokens.get(rid, ()):
                self._stopped.add(rid)

    # -- the scheduler's calls

    def _add_request(self, original: Callable[[Request], None], request: Request) -> None:
        rid = request.request_id
        shown = {
            "num_prompt_tokens": request.num_prompt_tokens,
            "max_tokens": request.max_tokens,
            "kv_transfer_params": request.kv_transfer_params,
        }
        call = signature("Scheduler.add_request", [rid], shown)
        self._calls.add(self._calls.now(), self._jobs.get(rid), call, "", NO_CODE)
        sampling = request.sampling_params
        if sampling.prompt_logprobs is not None:
            self._scored_tokens[rid] = request.num_prompt_tokens
        if not sampling.min_tokens:
            self._stop_tokens[rid] = sampling.stop_token_ids or []
        original(request)

    def _record_if_true(self, watched: Watched, original: Callable[[], object]) -> object:
        result = original()
        if result:
            call = f"{watched.name}()"
            self._calls.add(self._calls.now(), None, call, brief(result), watched.code)
        return result

    def _call(
        self,
        watched: Watched,
        original: Callable[..., object],
        request: Request,
        *args: object,
        **kwargs: object,
    ) -> object:
        return self._record(self._calls.now(), watched, original, request, args, kwargs)

    def _match(
        self,
        watched: Watched,
        original: Callable[..., tuple[int | None, bool]],
        request: Request,
        *args: int,
        **kwargs: int,
    ) -> tuple[int | None, bool]:
        """Check the result of ``get_num_new_matched_tokens``, which vLLM may ask in every step."""
        at = self._calls.now()
        rid = request.request_id
        result = self._record(at, watched, original, request, args, kwargs, is_poll=True)
        matched_tokens = result[0]
        is_async = result[1]
        computed_tokens = [*args, *kwargs.values()][0]
        if matched_tokens == 0 and is_async:
            self._breach(at, rid, "an asynchronous load of 0 tokens", watched.code)
        elif not 0 <= (matched_tokens or 0) <= request.num_tokens - computed_tokens:
            self._breach(at, rid, "matching tokens that the request does not have", watched.code)
        elif is_async:
            # After a preemption or a failed load, a request may load again.
            self._loading.add(rid)
            self._received_at.pop(Report(RECVING, rid), None)
            self._reporting_ranks.pop(Report(RECVING, rid), None)
        return result

    def _record(
        self,
        at: Position,
        watched: Watched,
        original: Callable[..., ResultT],
        request: Request,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        is_poll: bool = False,
    ) -> ResultT:
        """Make and record a call about a request, and check that it leaves the prompt intact."""
        rid = request.request_id
        shown = [arg.get_block_ids() if hasattr(arg, "get_block_ids") else arg for arg in args]
        call = signature(watched.name, [request.status, *shown], kwargs)
        call = call.replace("(", "(request ", 1)
        outcome = "raises"
        try:
            result = original(request, *args, **kwargs)
            outcome = "" if result is None else brief(result)
        finally:
            self._calls.add(at, self._jobs.get(rid), call, outcome, watched.code, is_poll)
        if request.num_prompt_tokens < self._scored_tokens.get(rid, 0):
            self._breach(at, rid, "shortening a prompt whose logprobs are wanted", watched.code)
        return result

    # -- the workers' reports

    def _transfer_results(
        self,
        is_outermost: bool,
        watched: Watched,
        original: Callable[..., object],
        *args: object,
        **kwargs: object,
    ) -> object:
        results = original(*args, **kwargs)
        for kind in (FAILED, RECVING, SENDING):
            for rid in sorted(_reported_ids(results, kind)):
                at = self._calls.now()
                report = Report(kind, rid)
                self._calls.add(at, self._jobs.get(rid), f"{watched.name}()", kind, watched.code)
                self._reporting_code.setdefault(report, watched.code)
                if is_outermost and kind != FAILED and self._expects_each_rank:
                    self._check_once_per_rank(at, report)
        return results

    def _check_once_per_rank(self, at: Position, report: Report) -> None:
        """vLLM would count a rank's second report for another rank."""
        ranks = self._reporting_ranks.setdefault(report, set())
        if at.node in ranks:
            code = self._reporting_code[report]
            self._breach(at, report.rid, f"reporting {report.kind} twice", code)
        ranks.add(at.node)

    def _update_output(
        self, original: Callable[[KVConnectorOutput], None], output: KVConnectorOutput
    ) -> None:
        """The connector may still change the reports here, so they are checked afterwards."""
        original(output)
        # The scheduler frees a finished request at its first report, before it reads the next.
        freed: set[str] = set()
        for kind in (RECVING, SENDING):
            for rid in sorted(getattr(output, kind) or ()):
                at = self._calls.now()
                request = None if rid in freed else self._scheduler.requests.get(rid)
                call = f"Scheduler.update_from_output({kind})"
                self._calls.add(at, self._jobs.get(rid), call, "", NO_CODE)
                self._check_report(at, Report(kind, rid), request)
                self._received_at[Report(kind, rid)] = at
                if request is not None and request.is_finished():
                    freed.add(rid)

    def _check_report(self, at: Position, report: Report, request: Request | None) -> None:
        kind, rid = report
        code = self._reporting_code.get(report, self._outermost_code)
        other_kind = SENDING if kind == RECVING else RECVING
        other_at = self._received_at.get(Report(other_kind, rid))
        is_finished = request is not None and request.is_finished()
        is_loading = request is not None and "REMOTE_KVS" in request.status.name
        if report in self._received_at:
            self._breach(at, rid, f"reporting {kind} twice", code)
        elif request is None and other_at and rid in self._loading:
            # The first report has freed the blocks, so that is where the harm was done.
            rule = f"reporting both {RECVING} and {SENDING}"
            job = self._jobs.get(rid)
            self._calls.breach(other_at, job, rule, "FINISHED", self._outermost_code)
        elif is_finished:
            return
        elif kind == SENDING:
            rule = f"reporting {kind} unless request_finished has returned True"
            self._breach(at, rid, rule, code)
        elif is_loading:
            self._loading.discard(rid)
        else:
            self._breach(at, rid, f"reporting {kind} without an asynchronous load", code)

    def _breach(self, at: Position, rid: str, rule: str, code: str) -> None:
        self._calls.breach(at, self._jobs.get(rid), rule, self._state_of(rid), code)

    def _state_of(self, rid: str) -> str:
        if request := self._scheduler.requests.get(rid):
            return str(request.status.name)
        return "freed" if rid in self._jobs else "unknown"


def _reported_ids(results: object, kind: str) -> Collection[str]:
    """Read the result of ``get_transfer_results``, or the pair that ``get_finished`` returns."""
    pair = results if isinstance(results, tuple) else ()
    by_position = dict(zip((SENDING, RECVING), pair, strict=False))
    return getattr(results, kind, by_position.get(kind)) or ()


def _members(connector: KVConnectorBase_V1) -> Iterator[KVConnectorBase_V1]:
    """Yield a connector, and those in it if it is a MultiConnector."""
    yield connector
    for member in getattr(connector, "_connectors", ()):
        yield from _members(member)


def _watch(connector: KVConnectorBase_V1, name: str, hook: Callable[..., object]) -> None:
    """Wrap a method if there is one. The hook gets a ``Watched``, the method and its arguments."""
    method = getattr(connector, name, None)
    if not method:
        return
    if name == "get_transfer_results" and method.__module__.endswith("v1.base"):
        # The base class only passes on what this method of the connector returns.
        method = connector.get_finished
    watched = Watched(f"{type(connector).__name__}.{name}", definition(method))
    around(connector, name, partial(hook, watched))
