"""The evidence against the safety invariants. A "part" occurs only inside other evidence."""

from __future__ import annotations

from typing import Any, Final

from kvpoll.spec.evidence.rendering import Evidence, Pair

_DECIDED: Final = {"admit": "admitted", "conclude": "finished", "drop": "dropped"}


# -- S1 page-lifetime


class FreePage(Evidence, frozen=True):
    """Part: a page that no request has."""

    TEXT = "page {page}, which is free"
    page: int


class TakenPage(Evidence, frozen=True):
    """Part: a page that another request has."""

    TEXT = "page {page}, now of {holder:request}"
    PLAIN = "page {page}, which now belongs to {holder:request}"
    page: int
    holder: Pair


class UnsettledWrite(Evidence, frozen=True):
    """Part: a write that can still reach a page."""

    TEXT = "write {write} of {writer} for {request:request} was not settled"
    PLAIN = "{transfer} {write} of {writer} for {request:request} could still be in flight"
    write: int
    writer: str
    request: Pair


class FreedUnderWrite(Evidence, frozen=True):
    """A page was released too early."""

    TEXT = "{pool} page {page} was freed while {write}"
    pool: str
    page: int
    write: UnsettledWrite


class ReusedUnderWrite(Evidence, frozen=True):
    """A page got a new owner too early."""

    TEXT = "{pool} page {page} went to {owner:request} while {write}"
    pool: str
    page: int
    owner: Pair
    write: UnsettledWrite


class PostedToLostPage(Evidence, frozen=True):
    """A write's target is no longer its request's."""

    TEXT = "{transfer} {write} of {request:request} was posted to {page}"
    write: int
    request: Pair
    page: FreePage | TakenPage


class PostedFromLostPage(Evidence, frozen=True):
    """A write's source is no longer its request's."""

    TEXT = "{transfer} {write} for {request:request} reads {page}"
    write: int
    request: Pair
    page: FreePage | TakenPage


class LandedOnLostPage(Evidence, frozen=True):
    """Bytes reached a page that is no longer their request's."""

    TEXT = "{transfer} {write} of {request:request} landed on {page}"
    write: int
    request: Pair
    page: FreePage | TakenPage


class StaleReadUsed(Evidence, frozen=True):
    """Decode committed what it read after its lease had ended."""

    TEXT = "{request:request} uses what it read from page {page} after prefill freed it"
    request: Pair
    page: int


class PageOverwritten(Evidence, frozen=True):
    """An engine's own allocator had taken a written page back. posted_by: a source line."""

    TEXT = "a write from {posted_by} landed on {pool} {page}"
    posted_by: str
    pool: str
    page: FreePage | TakenPage


# -- S2 generation, S3 sticky-terminal, S4 no-resurrection, S12 room-unique


class PollMoved(Evidence, frozen=True):
    """Part: a step changed a room's poll."""

    TEXT = "moved {request:request} from {before} to {after}"
    request: Pair
    before: str
    after: str


class LeaseMoved(PollMoved, frozen=True):
    """Part: a step changed only a room's lease."""

    TEXT = "moved the pages of {request:request} from {before} to {after}"


class Applied(Evidence, frozen=True):
    """Part: a step only emitted actions."""

    TEXT = "was applied to {request:request} in {poll}"
    request: Pair
    poll: str


class ForeignFact(Evidence, frozen=True):
    """A fact acted on another incarnation. meant, own: (room, attempt, epoch)."""

    TEXT = (
        "{fact} meant for {meant} moved {own} from {poll_before}/{lease_before} to "
        "{poll_after}/{lease_after}"
    )
    PLAIN = "{fact} was meant for {addressee}, but {effect}"
    fact: str
    meant: tuple[int, ...]
    own: tuple[int, ...]
    poll_before: str
    lease_before: str
    poll_after: str
    lease_after: str

    @property
    def addressee(self) -> str:
        """Say how the two incarnations differ."""
        is_same_attempt = self.meant[:2] == self.own[:2]
        return "another run of this process" if is_same_attempt else "another request or attempt"

    @property
    def effect(self) -> Evidence:
        """Return the most visible change."""
        room, attempt, _ = self.own
        if self.poll_before != self.poll_after:
            return PollMoved((room, attempt), self.poll_before, self.poll_after)
        if self.lease_before != self.lease_after:
            return LeaseMoved((room, attempt), self.lease_before, self.lease_after)
        return Applied((room, attempt), self.poll_before)


class MovedBack(Evidence, frozen=True):
    """A poll moved backwards, or left a final state."""

    TEXT = "{fact} moved the room from {before} back to {after}"
    fact: str
    before: str
    after: str


class Resurrected(Evidence, frozen=True):
    """A cleared room has a poll again."""

    TEXT = "{fact} brought a cleared room back as {poll}"
    fact: str
    poll: str


class RoomShared(Evidence, frozen=True):
    """Two attempts are live in one room."""

    TEXT = "{second:request} was opened while attempt {first_attempt} of the room was live"
    second: Pair
    first_attempt: int


# -- S5 complete-success


class OtherRequest(Evidence, frozen=True):
    """Part: a request of which only the room is known."""

    TEXT = "another request in {room:room}"
    room: int


class NoData(Evidence, frozen=True):
    """Part: no write has reached a page."""

    TEXT = "nothing"


class OtherData(Evidence, frozen=True):
    """Part: a page holds this part of a request's prompt, from this prefill rank."""

    TEXT = "page {part} of {request:request} from {source}"
    part: int
    request: Pair | OtherRequest
    source: str


class WrongPage(Evidence, frozen=True):
    """A committed page lacks a prefill rank's share."""

    TEXT = "page {part}, component {source}: expected {request:request}, found {found}"
    PLAIN = "page {part} should hold the KV of {request:request} from {source}, but holds {found}"
    part: int
    source: str
    request: Pair
    found: NoData | OtherData


class WrongRow(Evidence, frozen=True):
    """The aux row was not filled for the request that commits it."""

    TEXT = "aux row: expected {request:request}, found {found:request}"
    PLAIN = "the metadata (aux row) of {request:request} was written for {found:request}"
    request: Pair
    found: Pair | OtherRequest | None


class WrongRowWriter(Evidence, frozen=True):
    """The aux row was filled by a rank without the first token."""

    TEXT = "aux row: {expected} has the first token, {found} filled it"
    expected: str
    found: str


class WrongData(Evidence, frozen=True):
    """A real engine's forward pass used wrong data, as in the event ``Misread``."""

    TEXT = "wrong {what} in {request:request}: {found:stored}"
    what: str
    request: Pair
    found: str


class SuccessWithoutPages(Evidence, frozen=True):
    """No write can have reached a decode that reports Success."""

    TEXT = "decode reached Success although it had not published its pages"


# -- S6 right-peer, S7 rank-agreement


class WrongRank(Evidence, frozen=True):
    """Part: a rank without the request accepted decode's pages."""

    TEXT = "{node} took the pages,"
    PLAIN = "{node} was given decode's pages, but"
    node: str


class WrongEpoch(Evidence, frozen=True):
    """Part: another process instance accepted decode's pages."""

    TEXT = "{node} in epoch {epoch} took pages meant for its epoch {meant},"
    node: str
    epoch: int
    meant: int


class WaitsForWrongPeer(Evidence, frozen=True):
    """A decode rank goes on waiting after such a mistake."""

    TEXT = "{mistake} the request runs on {prefill:,}, and {decode} has not ended"
    PLAIN = "{mistake} the request runs on {prefill:,}, and {decode} is still waiting"
    mistake: WrongRank | WrongEpoch
    prefill: tuple[str, ...]
    decode: str


class Collective(Evidence, frozen=True):
    """Part: the collective that one rank entered."""

    TEXT = "{name} {shape}"
    PLAIN = "{name} (shape {shape})"
    name: str
    shape: Any


class CollectivesDiffer(Evidence, frozen=True):
    """Two ranks of a group entered different collectives."""

    TEXT = "collective {sequence} of {group}: {own} here, {other} on {other_node}"
    PLAIN = "at collective {sequence}, this rank was in {own} but {other_node} was in {other}"
    sequence: int | str
    group: str
    own: Collective
    other: Collective
    other_node: str


class Decision(Evidence, frozen=True):
    """Part: what one rank did with a request."""

    TEXT = "{outcome} {rid}"
    PLAIN = "{verb} {rid}"
    rid: str
    outcome: str

    @property
    def verb(self) -> str:
        """Return the outcome in the past tense."""
        return _DECIDED.get(self.outcome, self.outcome)


class DecisionsDiffer(Evidence, frozen=True):
    """Two ranks of a group applied different decisions."""

    TEXT = "decision {position} of {group}: {own} here, {other} on the rank that came first"
    PLAIN = "at scheduling decision {position}, this rank {own} but another rank {other}"
    position: int
    group: str
    own: Decision
    other: Decision


# -- S8 conservation


class ReservedTwiceAtOnce(Evidence, frozen=True):
    """One reservation lists a page twice."""

    TEXT = "a {pool} page was handed out twice in one go"
    pool: str


class ReservedWhileOwned(Evidence, frozen=True):
    """A page got a second owner."""

    TEXT = "{pool} page {page} went to {request:request} while {owner:request} owned it"
    pool: str
    page: int
    request: Pair
    owner: Pair | None


class ReleasedForeignPage(Evidence, frozen=True):
    """A request released a page that it does not own."""

    TEXT = "{request:request} released {pool} page {page}, owned by {owner:request}"
    pool: str
    page: int
    request: Pair
    owner: Pair | None


class ReleasedNothing(Evidence, frozen=True):
    """A request without pages released them."""

    TEXT = "{request:request} released its {pool} pages, and holds none"
    pool: str
    request: Pair


class PagesMiscounted(Evidence, frozen=True):
    """The free and the owned pages do not add up to the pool's size."""

    TEXT = "{pool}: {free} free + {owned} owned, but {total} pages in all"
    PLAIN = "the {pool} pool has {total} pages, but {free} are free and {owned} are in use"
    pool: str
    free: int
    owned: int
    total: int


# -- S9 truthful-result, S10 containment, S11 producer-ready


class SuccessDespiteFailure(Evidence, frozen=True):
    """The client got a success for a request that a rank has failed."""

    TEXT = "the client was told success, but {node} failed ({cause})"
    node: str
    cause: str | None


class SuccessWithoutCommit(Evidence, frozen=True):
    """The client got a success that a decode rank has no KV for."""

    TEXT = "the client was told success, but {node} never committed"
    PLAIN = "the client was told success, but {node} never accepted the KV"
    node: str


class FailureWithoutCause(Evidence, frozen=True):
    """The client got an error that nothing explains."""

    TEXT = "the client was told {reported!r}, but nothing had failed by itself"
    reported: str | None


class LaterCauseReported(Evidence, frozen=True):
    """The client got a consequence in place of the failure's cause."""

    TEXT = "the client was told {reported!r}, but the first cause was {first}"
    reported: str | None
    first: str


class IllegalFact(Evidence, frozen=True):
    """A table forbids a fact. In the fuzzer, the fact is a rule of the engine's contract."""

    TEXT = "{fact} is illegal for a {role} in state {state}"
    fact: str
    role: str
    state: str


class LoopEnded(Evidence, frozen=True):
    """A loop stopped, although its process runs."""

    TEXT = "the {loop} loop stopped: {cause}"
    loop: str
    cause: str


class SentBeforeComputed(Evidence, frozen=True):
    """A write was posted before the forward pass that fills its source."""

    TEXT = "{transfer} {write} reads pages of chunk {chunk} before they are computed"
    write: int
    chunk: int
