"""Lets the answers on a decode rank take pages as they grow, and retracts them if the pool is full.

As in SGLang and vLLM, the answer that has started last gives way: it loses all its pages, and waits
with what it has generated. No new request gets memory until it has resumed. An answer that could
not fit even into an empty pool is cut to that size.

The first rank of a group keeps the time, and shares each page boundary as a command. All ranks then
decide from those commands and from the memory that they have agreed on, so they decide alike.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.worker import EngineHost, Job
from kvpoll.spec.trace import Waited
from kvpoll.spec.vocabulary import RETRACTED

GROWTH_TOKENS: Final = 256
"""An answer takes small pages for this many tokens at once, since each step costs events."""

RESUMED: Final = "resumed"
"""The mark of a retracted answer that has its pages again."""


class AnsweringScheduler(Protocol):
    """Declares what the answers need from their scheduler."""

    host: EngineHost
    node: str
    kv: KVMemory

    def share(self, command: Command) -> None:
        """Give a command to every rank of the group, in their next turn."""

    def end_answer(self, rid: str) -> None:
        """End a request after its last token."""

    def memory_came_back(self) -> None:
        """Ask for a turn that sees the freed pages."""

    def retract(self, job: Job) -> None:
        """Make a running request give up its pages, through ``Answers.suspend``."""


class Answer:
    """Tracks one request that generates tokens.

    pages, pages_max: how many pages it has with its prompt, and how many it will need in the end.
    tokens_max: the tokens whose KV it holds in the end.

    Only the first rank has the rest:
    tokens, since_s, step_s: it had so many tokens at that time, and gains one with each step.
        ``step_s`` is 0 before its first token.
    stint: rises with each retraction and at the end, which makes the pending timers stale.
    """

    __slots__ = ("job", "pages", "pages_max", "since_s", "step_s", "stint", "tokens", "tokens_max")

    def __init__(self, job: Job, page_tokens: int, pool_pages: int) -> None:
        request = job.request
        self.job = job
        self.tokens = request.input_tokens
        # The last token is never fed back, so it has no KV.
        self.tokens_max = min(self.tokens + request.output_tokens - 1, pool_pages * page_tokens)
        self.pages = -(-self.tokens // page_tokens)
        self.pages_max = -(-self.tokens_max // page_tokens)
        self.since_s = 0.0
        self.step_s = 0.0
        self.stint = 0


class Answers:
    """Holds the answers of one rank.

    running: by request id, in the order in which they have started or resumed.
    retracted: those that wait for pages, the next to resume last.
    wanted: by request id, the pages that a running answer has reached and not yet got.
    """

    def __init__(self, scheduler: AnsweringScheduler) -> None:
        self._scheduler = scheduler
        self._host = scheduler.host
        self._page_tokens: int = self._host.topology.page_tokens
        self._growth_pages = max(1, GROWTH_TOKENS // self._page_tokens)
        self.running: dict[str, Answer] = {}
        self.retracted: dict[str, Answer] = {}
        self.wanted: dict[str, int] = {}
        self._has_freed = False

    def begin(self, job: Job) -> None:
        """Start the answer of a request whose prompt has arrived."""
        answer = Answer(job, self._page_tokens, self._scheduler.kv.size)
        if answer.tokens_max < answer.tokens + job.request.output_tokens - 1:
            self._host.mark(self._scheduler.node, "answer_cut")
        self.running[job.request.rid] = answer

    def end(self, job: Job) -> None:
        """Forget a request that has ended."""
        rid = job.request.rid
        if self.retracted.pop(rid, None) is not None:
            self._trace_wait(job, is_waiting=False)
            return
        self.running.pop(rid).stint += 1
        self.wanted.pop(rid, None)
        self._has_freed = True

    # -- the time, on the first rank

    def first_token(self, rid: str, step_s: float) -> None:
        """Let an answer gain a token with each further step."""
        answer = self.running.get(rid) or self.retracted.get(rid)
        if answer is not None:
            answer.step_s = step_s
            if rid in self.running:
                self._generate(answer)

    def _generate(self, answer: Answer) -> None:
        answer.since_s = self._host.now
        self._await(answer, answer.tokens_max, self.last_token)
        self._await_boundary(answer, answer.pages)

    def _await(self, answer: Answer, tokens: int, then: Callable[..., None], *more: int) -> None:
        """Call a function when an answer has so many tokens."""
        elapsed_s = self._host.now - answer.since_s
        delay_s = max(0.0, (tokens - answer.tokens) * answer.step_s - elapsed_s)
        self._host.after(delay_s, then, answer, answer.stint, *more)

    def _await_boundary(self, answer: Answer, pages: int) -> None:
        if pages < answer.pages_max:
            self._await(answer, pages * self._page_tokens, self._reach_boundary, pages)

    def _reach_boundary(self, answer: Answer, stint: int, pages: int) -> None:
        if answer.stint == stint:
            self._scheduler.share(("grown", answer.job.request.rid))
            self._await_boundary(answer, pages + self._growth_pages)

    def last_token(self, answer: Answer, stint: int) -> None:
        """End an answer, unless it was retracted meanwhile."""
        if answer.stint == stint:
            self._scheduler.end_answer(answer.job.request.rid)

    # -- the pages, on every rank

    def want(self, rid: str) -> None:
        """Record that an answer has reached the end of its pages."""
        if (answer := self.running.get(rid)) is not None:
            pages = self.wanted.get(rid, 0) + self._growth_pages
            self.wanted[rid] = min(pages, answer.pages_max - answer.pages)

    def take_pages(self, free_pages: int) -> int:
        """Let answers grow and resume in one turn. Returns the pages that new requests may take."""
        has_freed, self._has_freed = self._has_freed, False
        for rid, count in list(self.wanted.items()):
            if count > free_pages:
                # What this turn has freed counts from the next one on, and may be enough.
                if has_freed:
                    self._scheduler.memory_came_back()
                else:
                    self._scheduler.retract(next(reversed(self.running.values())).job)
                return 0
            del self.wanted[rid]
            free_pages -= count
            self.running[rid].pages += count
            self._scheduler.kv.extend(self.running[rid].job.own, count)
        for rid, answer in reversed(list(self.retracted.items())):
            if answer.pages > free_pages:
                return 0
            del self.retracted[rid]
            free_pages -= answer.pages
            self._scheduler.kv.extend(answer.job.own, answer.pages)
            self._trace_wait(answer.job, is_waiting=False)
            self._host.mark(self._scheduler.node, RESUMED)
            self.running[rid] = answer
            if answer.step_s:
                self._generate(answer)
        return free_pages

    def suspend(self, job: Job) -> bool:
        """Stop a running answer, whose pages the caller then frees. Returns False if it is none."""
        rid = job.request.rid
        answer = self.running.pop(rid, None)
        if answer is None:
            return False
        # It resumes only with the pages that it lacked, or it would be retracted again at once.
        answer.pages += self.wanted.pop(rid, 0)
        answer.stint += 1
        if answer.step_s:
            answer.tokens += int((self._host.now - answer.since_s) / answer.step_s)
        self.retracted[rid] = answer
        self._host.mark(self._scheduler.node, "retracted")
        self._trace_wait(job, is_waiting=True)
        return True

    def _trace_wait(self, job: Job, is_waiting: bool) -> None:
        scheduler = self._scheduler
        others = tuple(pair for pair in scheduler.kv.held if pair != job.pair)
        self._host.emit(
            Waited(
                t=self._host.now,
                node=scheduler.node,
                pair=job.pair,
                resource=RETRACTED,
                holders=others if is_waiting else (),
            )
        )
