"""Holds the state of a transfer, as the engine sees it and as the endpoint's thread changes it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple


class KVPoll(IntEnum):
    """Gives the state of a transfer on this rank, with SGLang's values.

    The state of a group is the minimum over its ranks.

    * Bootstrapping: the two sides are finding each other.
    * WaitingForInput: decode may ``publish``, and prefill may ``send``.
    * Transferring: KV is on its way.
    * Success: this rank's part is complete.
    * Failed: see ``Transfer.failure``. The pages stay in use until ``Transfer.pages_reusable``.
    """

    Failed = 0
    Bootstrapping = 1
    WaitingForInput = 2
    Transferring = 3
    Success = 4


# Every request makes many comparisons with these, and Python 3.11 reads a member of an enum nine
# times slower than a global.
BOOTSTRAPPING = KVPoll.Bootstrapping
WAITING = KVPoll.WaitingForInput
TRANSFERRING = KVPoll.Transferring
SUCCESS = KVPoll.Success
FAILED = KVPoll.Failed


ENDED: Final = (FAILED, SUCCESS)


class TransferError(Exception):
    """The engine has misused the API, for example by sending after the last pages.

    The call has changed nothing. The message is one line with the cause and the fix. Network and
    peer failures never raise: they make ``Transfer.poll`` return Failed.
    """


class Shown(NamedTuple):
    """Holds what the engine sees of a transfer. The fields are those of ``Pending``."""

    poll: KVPoll = KVPoll.Bootstrapping
    cause: str | None = None
    wanted: tuple[int, ...] | None = None
    row: int = -1
    returned: int = 0
    is_finished: bool = False


ADMITTED: Final = Shown()


@dataclass(slots=True)
class Pending:
    """Holds the state of a transfer in the endpoint's thread, which may be in the middle of a step.

    * pair: the room and the attempt by which the rank knows the request.
    * poll, cause: the state, and the failure cause if that is Failed.
    * wanted: on prefill, how many pages decode has published for each group.
    * row: on decode, the index of the aux row.
    * returned: how many pages the rank has given back.
    * is_finished: the rank has carried out the release.
    * is_refused: the request never reached the rank.
    * new_polls: the poll states for which ``on_poll`` is due.
    * filler: on prefill, what the rank sends in place of ``NO_PAGES``, if decode has published
      that.
    * decode_block_pages: see ``PrefillTransfer``.
    """

    pair: tuple[int, int]
    poll: KVPoll = KVPoll.Bootstrapping
    cause: str | None = None
    wanted: tuple[int, ...] | None = None
    row: int = -1
    returned: int = 0
    is_finished: bool = False
    is_refused: bool = False
    new_polls: list[KVPoll] = field(default_factory=list)
    filler: tuple[int, ...] = ()
    decode_block_pages: dict[str, int] | None = None
