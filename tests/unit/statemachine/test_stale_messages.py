"""One property of all message handlers: a stale or foreign message changes no request's data.

Each case is a request at some stage of its life. It gets messages that would be valid, but for one
or more parts of their identity. Everything that the rank keeps is compared before and after, so a
new table is covered without a change here. So is a new message, or else ``WOULD_BE_VALID`` fails.
"""

from collections import deque
from itertools import product
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.lone_rank import DIGEST, PAGES, Decode, Prefill

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode import receipts
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.prefill import backlog
from kvpoll.statemachine.prefill import identity as prefill_identity
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.prefill.unread import Unread
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.messages import Destination, Receipt

ROOM = 7
EPOCH = 3
PEER_EPOCH = 5
CAUSES = ("aborted", "never_opened", "prefill_lost", "room_in_use", "endpoint_draining")

NOT_OF_A_REQUEST = {
    # What a rank is made with.
    "host", "client", "config", "machine", "key", "_fire", "_on_found", "on_fenced",
    # Any message shows that its sender is alive.
    "peers",
    # Prefill's records of the other uses of a room, and their messages that wait.
    "uses", "early", "early_count", "failovers", "unread", "_unread",
}  # fmt: skip


def data_of(value, seen):
    """Return a deep copy of what a rank keeps, in a form that can be compared."""
    if isinstance(value, dict):
        return {key: data_of(each, seen) for key, each in value.items()}
    if isinstance(value, list | deque):
        return [data_of(each, seen) for each in value]
    if isinstance(value, set):
        # The timer that expires "unread" is no more a request's than that table is.
        return {each for each in value if getattr(each, "__func__", None) is not Unread._forget_old}
    if isinstance(value, tuple) or not type(value).__module__.startswith("kvpoll."):
        return value
    if id(value) in seen:
        return id(value)
    seen.add(id(value))
    names = getattr(value, "__slots__", None) or vars(value)
    kept = [name for name in names if name not in NOT_OF_A_REQUEST]
    return {name: data_of(getattr(value, name), seen) for name in kept}


def snapshot(side):
    return data_of(side.rank, set()), dict(side.reasons), list(side.freed)


class Identity(NamedTuple):
    """Who sends a message, and about what. The defaults are those of the live request."""

    to_epoch: int = EPOCH
    attempt: int = 1
    engine: str = "peer"
    epoch: int = PEER_EPOCH
    publication: int = 1
    bit: int = 0
    cause: str = "aborted"

    @property
    def node(self):
        return f"{self.engine}/tp{self.bit}"

    @property
    def addressed(self):
        return Incarnation(ROOM, self.attempt, self.to_epoch)

    @property
    def sender(self):
        return Incarnation(ROOM, self.attempt, self.epoch)


def metadata(of, pages=(30, 31)):
    destination = Destination(of.node, of.sender, of.bit, pages, row=0, siblings=2, asks_first=True)
    return messages.Metadata(of.addressed, destination._replace(publication=of.publication))


def success(of):
    receipt = Receipt(of.publication, DIGEST)
    return messages.Status(of.addressed, of.bit, of.node, "Success", receipt=receipt)


def failure(of):
    return messages.Status(of.addressed, of.bit, of.node, "Failed", of.cause, reason="stale")


def abort(of):
    return messages.Abort(of.addressed, of.bit, of.node, of.sender, of.cause, reason="stale")


def departure(kind):
    return lambda of: kind(Incarnation(0, 0, of.to_epoch), of.node, of.epoch)


WOULD_BE_VALID = {
    messages.Metadata: [metadata],
    messages.Abort: [abort],
    messages.KeepAlive: [
        lambda of: messages.KeepAlive(of.addressed, of.node, of.sender, has_published=False),
        lambda of: messages.KeepAlive(of.addressed, of.node, of.sender, has_published=True),
    ],
    messages.WriteGrant: [lambda of: messages.WriteGrant(of.addressed, of.node, of.sender)],
    messages.Switch: [lambda of: messages.Switch(of.addressed, of.node, of.sender, generation=1)],
    messages.SwitchAck: [lambda of: messages.SwitchAck(of.addressed, of.node, generation=1)],
    messages.Status: [success, failure],
    messages.AbortAck: [lambda of: messages.AbortAck(of.addressed, of.bit, of.node, of.epoch)],
    messages.KeepAliveAck: [lambda of: messages.KeepAliveAck(of.addressed, of.node)],
    messages.WriteRequest: [lambda of: messages.WriteRequest(of.addressed, of.node, of.sender)],
    messages.Leaving: [departure(messages.Leaving)],
    messages.Goodbye: [departure(messages.Goodbye)],
}

FOR_PREDECESSOR = {"to_epoch": EPOCH - 1}
EARLIER_ATTEMPT = {"attempt": 0}
LATER_ATTEMPT = {"attempt": 2}
OTHER_ENGINE = {"engine": "other", "epoch": PEER_EPOCH + 1}
FROM_PREDECESSOR = {"epoch": PEER_EPOCH - 1}
OTHER_PUBLICATION = {"publication": 9}


def strangers(kind, build, ways, bits=(0, 1)):
    """Yield a message for each way to be stale or foreign, alone and with each other way."""
    for first, second, bit, cause in product(ways, ways, bits, CAUSES):
        if kind in (messages.Leaving, messages.Goodbye) and "attempt" in first:
            continue  # These name no attempt.
        yield build(Identity(bit=bit, cause=cause)._replace(**second | first))


# -- prefill

PREFILL_STAGES = ("admitted", "half published", "published", "asked", "writing", "draining")


def prefill_at(stage, attempt):
    """Serve attempt 0, and bring attempt 1 to a stage. Other rooms use up decode's quota."""
    prefill = Prefill(epoch=EPOCH)
    rank = prefill.rank
    prefill.admit(attempt=None if attempt is None else 0)
    for bit in (0, 1):
        rank.receive(abort(Identity(attempt=0, bit=bit)))
    prefill.give_up()
    for engine, epoch in (("peer", PEER_EPOCH), ("other", PEER_EPOCH + 1)):
        other = Incarnation(room=100 * epoch, attempt=0, epoch=EPOCH)
        rank.receive(messages.Abort(other, 0, f"{engine}/tp0", other._replace(epoch=epoch), ""))

    pair = prefill.admit(attempt=attempt).incarnation.pair
    live = [Identity(bit=0), Identity(bit=1)]
    steps = [
        lambda: rank.receive(metadata(live[0], PAGES)),
        lambda: rank.receive(metadata(live[1], PAGES)),
        lambda: rank.send(pair, PAGES, True),
        lambda: [
            rank.receive(messages.WriteGrant(of.addressed, of.node, of.sender)) for of in live
        ],
        lambda: rank.receive(abort(live[0])),
    ]
    for step in steps[: PREFILL_STAGES.index(stage)]:
        step()
    return prefill


def prefill_strangers(stage):
    for kind in Sender.MESSAGES:
        # An abort for the predecessor is applied on purpose, if it is that of this request.
        ways = [EARLIER_ATTEMPT] if kind is messages.Abort else [EARLIER_ATTEMPT, FOR_PREDECESSOR]
        # A request without pages takes those of any replica.
        if stage != "admitted":
            ways += [LATER_ATTEMPT, OTHER_ENGINE, FROM_PREDECESSOR]
        for build in WOULD_BE_VALID[kind]:
            yield from strangers(kind, build, ways)
    if stage != "admitted":
        yield from strangers(messages.Metadata, metadata, [OTHER_PUBLICATION], bits=[0])


# -- decode

DECODE_STAGES = ("found", "published", "half written", "written", "draining")


def decode_at(stage, attempt):
    """Give up attempt 0, and bring attempt 1 to a stage. Its two writers have to ask first."""
    decode = Decode(prefill=Sizes(tp=2), guard="grants", epoch=EPOCH)
    rank = decode.rank
    decode.admit(attempt=None if attempt is None else 0, engine="peer")
    decode.answer_routes(PEER_EPOCH)
    decode.give_up()
    pair = decode.admit(attempt=attempt, engine="peer").incarnation.pair
    if stage != "found":
        rank.publish(pair, PAGES)
    for bit in range({"half written": 1, "written": 2}.get(stage, 0)):
        rank.receive(success(Identity(bit=bit)))
    if stage == "draining":
        rank.abort(pair, "aborted")
    return decode


def decode_strangers(stage):
    for kind in Receiver.MESSAGES:
        ways = [EARLIER_ATTEMPT, LATER_ATTEMPT, FOR_PREDECESSOR, OTHER_ENGINE]
        for build in WOULD_BE_VALID[kind]:
            yield from strangers(kind, build, ways)
    yield from strangers(messages.Status, success, [OTHER_PUBLICATION])
    if stage == "found":
        yield success(Identity())


# -- the property

CASES = [
    *[(prefill_at, prefill_strangers, stage) for stage in PREFILL_STAGES],
    *[(decode_at, decode_strangers, stage) for stage in DECODE_STAGES],
]
each_case = pytest.mark.parametrize(
    ("rank_at", "strangers_at", "stage"),
    CASES,
    ids=[f"{rank_at.__name__} {stage}" for rank_at, _, stage in CASES],
)
each_numbering = pytest.mark.parametrize("attempt", [1, None], ids=["numbered", "unnumbered"])


def assert_unchanged_by(side, stray):
    before = snapshot(side)
    with mock.patch.object(backlog, "UNOPENED_MAX", 1):
        for message in stray:
            side.rank.receive(message)
            assert snapshot(side) == before, message


@each_case
@each_numbering
def test_no_stale_or_foreign_message_changes_a_request(rank_at, strangers_at, stage, attempt):
    for message in dict.fromkeys(strangers_at(stage)):
        assert_unchanged_by(rank_at(stage, attempt), [message])


@each_case
@each_numbering
@settings(max_examples=15, deadline=None, derandomize=True)
@given(data=st.data())
def test_nor_does_a_series_of_them(rank_at, strangers_at, stage, attempt, data):
    choices = st.sampled_from(list(dict.fromkeys(strangers_at(stage))))
    series = data.draw(st.lists(choices, min_size=5, max_size=30))
    assert_unchanged_by(rank_at(stage, attempt), series)


@each_numbering
@pytest.mark.parametrize(
    ("rank_at", "stage", "build"),
    [
        (prefill_at, "admitted", metadata),
        (prefill_at, "admitted", WOULD_BE_VALID[messages.KeepAlive][0]),
        (prefill_at, "asked", WOULD_BE_VALID[messages.WriteGrant][0]),
        (prefill_at, "writing", abort),
        (prefill_at, "writing", departure(messages.Goodbye)),
        (decode_at, "found", WOULD_BE_VALID[messages.KeepAliveAck][0]),
        (decode_at, "published", WOULD_BE_VALID[messages.WriteRequest][0]),
        (decode_at, "published", success),
        (decode_at, "published", failure),
        (decode_at, "published", departure(messages.Leaving)),
        (decode_at, "draining", WOULD_BE_VALID[messages.AbortAck][0]),
    ],
)
def test_with_the_right_identity_each_message_does_change_it(rank_at, stage, build, attempt):
    side = rank_at(stage, attempt)
    before = snapshot(side)
    side.rank.receive(build(Identity()))
    assert snapshot(side) != before


def takes_the_addressed_room(rank, message):
    is_about_room = isinstance(message, messages.Metadata | messages.Status)
    return message.addressed if is_about_room else None


def evicts_before_it_identifies(rank, message):
    rank.inbox._evict_until_fits(ROOM + 100, message.node, 0)
    return identify_on_prefill(rank, message)


identify_on_prefill = Sender.identify
PREFILL_HAS_PAGES = (prefill_at, prefill_strangers, "published")
DECODE_HAS_PUBLISHED = (decode_at, decode_strangers, "published")


@pytest.mark.parametrize(
    ("rank_at", "strangers_at", "stage", "owner", "name", "replacement"),
    [
        (*PREFILL_HAS_PAGES, Sender, "identify", takes_the_addressed_room),
        (*PREFILL_HAS_PAGES, Sender, "identify", evicts_before_it_identifies),
        (*PREFILL_HAS_PAGES, prefill_identity, "_is_displacing", lambda *_: False),
        (*DECODE_HAS_PUBLISHED, Receiver, "identify", takes_the_addressed_room),
        (*DECODE_HAS_PUBLISHED, receipts, "is_for", lambda *_: True),
    ],
)
def test_the_property_catches_a_rank_that_is_careless(
    rank_at, strangers_at, stage, owner, name, replacement, monkeypatch
):
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError):
        test_no_stale_or_foreign_message_changes_a_request(rank_at, strangers_at, stage, attempt=1)
