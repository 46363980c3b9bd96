"""States that decode accepts only its own KV, however prefill has paired requests and pages.

A step is one more Success, with any receipt: of any publication, any prompt, and any age. Numbers
stand for the digests, and 0 for none. The receiver's claim adds that a room succeeds only when a
Success of every writer has been counted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims import rooms
from kvpoll.proof.claims.claim import Assumption, Claim, Move, Property, Situation, Size
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count
from kvpoll.statemachine.decode import receipts
from kvpoll.statemachine.ranks.messages import Publication, Receipt

OWN_PAGES: Final = Property(
    "own-pages",
    "A Success counts only if its writer has written to this publication of the pages.",
)
OWN_PROMPT: Final = Property(
    "own-prompt",
    "If one writer has shown the request's digest, every counted writer has written that prompt.",
)
ACCEPTS_OWN: Final = Property(
    "accepts-own",
    "Writers that show the request's digest for its pages are counted, and never refused.",
)
TRUE_RECEIPTS: Final = Assumption(
    "true-receipts",
    "A receipt names the publication and the prompt that its rank has written, and decode checks "
    "each one.",
    ("S5",),
)

NO_DIGEST: Final[Any] = 0


class Published(NamedTuple):
    """Describes a publication.

    prompt: that of decode's request.
    is_expected: decode was given the digest. Otherwise its engine compares one writer's later.
    """

    number: Any
    prompt: Any
    is_expected: bool


class Wrote(NamedTuple):
    """Describes what the sender of a Success has really written, and what its receipt shows."""

    number: Any
    prompt: Any
    has_digest: bool


class Checked(NamedTuple):
    """Holds decode's check. The stage is Unpublished, Waiting, Counted or Refused."""

    stage: str = "Unpublished"
    publication: Publication = Publication(0, NO_DIGEST)


class ReceiptHistory(NamedTuple):
    """Records the fields of ``Published``, and what the counted writers have written.

    is_confirmed: one has shown the request's digest.
    has_other_prompt: one has written another prompt.
    are_all_shown: each has shown the request's digest.
    """

    number: int = 0
    prompt: int = 0
    is_confirmed: bool = False
    has_other_prompt: bool = False
    are_all_shown: bool = True


_NUMBER: Final = Variable("given_number", Count)
_PROMPT: Final = Variable("given_prompt", Count)
_BOTH: Final = (False, True)

_DETAILS: Final[dict[str, Sequence[Any]]] = {
    "Published": [Published(_NUMBER, _PROMPT, flag) for flag in _BOTH],
    "SuccessReceived": [Wrote(_NUMBER, _PROMPT, flag) for flag in _BOTH],
}
_PUBLICATION_VARIABLES: Final = {
    "number": Variable("kept_number", Count),
    "digest": Variable("kept_digest", Count),
}
_HISTORY_VARIABLES: Final = rooms.variables(number=Count, prompt=Count)


def _keeps_other_prompt_out(state: Checked, history: ReceiptHistory) -> bool:
    """Return whether no writer could show the request's digest any more, and be counted."""
    digest: Any = state.publication.digest
    return bool(digest != NO_DIGEST and digest != history.prompt)


class ReceiptClaim(Claim):
    """Claims that the check from end to end lets through a request's own KV, and no other."""

    role = "receipts"
    scope = "any number of writers, prompts and old answers"
    goal = "Counted"
    properties = (OWN_PAGES, OWN_PROMPT, ACCEPTS_OWN)
    assumptions = (TRUE_RECEIPTS,)
    start = Situation(Checked(), ReceiptHistory())
    sizes = (Size(2, 2),)
    lemmas = (
        lambda state, history: state.publication.number == history.number,
        lambda state, history: history.prompt != NO_DIGEST,
        lambda state, history: state.publication.digest == history.prompt,
        lambda state, history: state.publication.digest in (NO_DIGEST, history.prompt),
        _keeps_other_prompt_out,
    )

    @classmethod
    def tables(cls) -> tuple[str, ...]:
        return ()

    def facts(self) -> Iterable[str]:
        return _DETAILS

    def details(self, fact: str) -> Sequence[Any]:
        return _DETAILS[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        is_in_order = (fact == "Published") == (situation.state.stage == "Unpublished")
        return is_in_order and bool(detail.prompt != NO_DIGEST)

    def take(self, state: Checked, fact: str, detail: Any) -> Step:
        if fact == "Published":
            digest = detail.prompt if detail.is_expected else NO_DIGEST
            after = Checked("Waiting", Publication(detail.number, digest, digest_bytes=1))
            return Step(state, fact, detail, after)
        digest = detail.prompt if detail.has_digest else NO_DIGEST
        receipt = Receipt(detail.number, digest)
        if not receipts.is_for(state.publication, receipt):
            return Step(state, fact, detail, state)
        publication, problem = receipts.compare(state.publication, receipt)
        if problem is not None:
            return Step(state, fact, detail, Checked("Refused", publication))
        return Step(state, fact, detail, Checked("Counted", publication), (("Count", None),))

    def remember(self, history: ReceiptHistory, step: Step) -> ReceiptHistory:
        detail = step.detail
        if step.fact == "Published":
            return ReceiptHistory(detail.number, detail.prompt)
        if not step.times("Count"):
            return history
        is_own = detail.prompt == history.prompt
        is_shown = is_own and detail.has_digest
        return history._replace(
            is_confirmed=history.is_confirmed or is_shown,
            has_other_prompt=history.has_other_prompt or not is_own,
            are_all_shown=history.are_all_shown and is_shown,
        )

    def violations(self, move: Move) -> Iterator[Property]:
        earlier, step, history = move
        if step.fact == "Published":
            return
        wrote: Wrote = step.detail
        is_counted = step.times("Count") > 0
        is_of_these_pages = wrote.number == history.number
        if is_counted and not is_of_these_pages:
            yield OWN_PAGES
        if history.is_confirmed and history.has_other_prompt:
            yield OWN_PROMPT
        is_right = is_of_these_pages and wrote.has_digest and wrote.prompt == history.prompt
        if earlier.are_all_shown and is_right and not is_counted:
            yield ACCEPTS_OWN

    def next_situation(self, move: Move) -> Situation | None:
        return None if move.step.after.stage == "Refused" else super().next_situation(move)

    def template_of(self, situation: Situation) -> Situation:
        (stage, publication), history = situation
        state = Checked(stage, publication._replace(**_PUBLICATION_VARIABLES))
        return Situation(state, history._replace(**_HISTORY_VARIABLES))

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        yield "Published", Published(number=1, prompt=1, is_expected=True)
        for _ in range(ranks):
            yield "SuccessReceived", Wrote(number=1, prompt=1, has_digest=True)

    def describe(self, history: ReceiptHistory) -> str:
        return "numbers stand for publications and prompts"
