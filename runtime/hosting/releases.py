"""Learns each peer's kvpoll release, and refuses a peer that is too old before KV moves.

Prefill registers its release, and decode sends a ``Hello`` ahead of its first request, so a healthy
first contact waits for nothing. Prefill asks a decode rank only if that ``Hello`` was lost.

Only ``Metadata`` is refused, since it alone lets KV move. Aborts and their acknowledgements pass,
so both sides learn the cause and free their pages.

A release also names the tables of a rank that runs a user's defect, so the same exchange refuses a
peer whose rows or declared words differ.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

import msgspec

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.spec import RELEASE
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.ranks.host import PeerInstance

OLDEST_PEER: Final = (0, 10)
"""The previous minor release. A newer peer is never refused: the newer side decides."""

UNREGISTERED: Final = "0.9 or older"
"""The release of a prefill rank that has registered none."""

UNREPORTED: Final = "0.1.0 or older"
"""The release of a peer that answers pings and never reports one."""

WRONG_VERSION: Final = "wrong_version"

QUESTION: Final = wire.as_command(wire.Probe())
"""A rank of either side answers this with a ``Hello``."""

ASK_AGAIN_S: Final = 0.1
QUESTIONS_MAX: Final = 20
"""A peer is ``UNREPORTED`` after it has answered only the pings behind so many questions."""

RELEASES_MAX: Final = 4096


@lru_cache(maxsize=64)
def is_too_old(release: str) -> bool:
    """Return whether a release is before ``OLDEST_PEER``. One of an unknown form is newer."""
    found = re.match(r"([0-9]+)\.([0-9]+)", release)
    return found is not None and (int(found[1]), int(found[2])) < OLDEST_PEER


def refusal(side: str, release: str) -> str | None:
    """Return why a peer on this side, "prefill" or "decode", is refused; or None."""
    if not is_too_old(release):
        return None
    own_side = "decode" if side == "prefill" else "prefill"
    major, minor = OLDEST_PEER
    return (
        f"{side} runs kvpoll {release}, and {own_side} {RELEASE}, "
        f"which needs {major}.{minor}.0 or later; upgrade {side}"
    )


def tables_refusal(side: str, release: str, profile: Profile) -> str | None:
    """Return why a peer on this side, which reports this release, has other tables; or None."""
    _, _, theirs = release.partition(wire.TABLES)
    if theirs == profile.own_tables:
        return None
    own_side = "decode" if side == "prefill" else "prefill"
    their_rows = f"changed tables ({theirs})" if theirs else "no defect file"
    own_rows = "no defect file"
    if profile.own_tables:
        names = ", ".join(defect.name for defect in profile.defects if not defect.is_shipped)
        own_rows = f"the tables of {names} ({profile.own_tables})"
    return (
        f"the rows or declared words differ: {side} runs {their_rows}, and {own_side} {own_rows}; "
        "give both sides the same files in Settings.defects"
    )


def registered(features: tuple[str, ...]) -> str:
    """Return the release of a prefill rank that is listed with these features."""
    found = [each.removeprefix(wire.RUNS) for each in features if each.startswith(wire.RUNS)]
    return found[0] if found else UNREGISTERED


def prefill_refusal(features: tuple[str, ...]) -> str | None:
    """Return why a prefill rank that is listed with these features is refused, or None."""
    reason = refusal("prefill", registered(features))
    # The earliest bootstrap servers drop the features of any rank.
    return reason if features else f"{reason} and its bootstrap server"


class Releases:
    """Keeps the releases of one rank's peers. Only the loop's thread may use it.

    on_learned: is called with a peer that was asked, once its release is known.
    """

    def __init__(self, loop: Loop, on_learned: Callable[[PeerInstance], None]) -> None:
        self._loop = loop
        self._on_learned = on_learned
        self._known: dict[tuple[OwnName, int], str] = {}
        self._pausing: set[PeerInstance] = set()
        self._asked: dict[PeerInstance, int] = {}  # How many questions each peer has got.

    def reported(self, node: OwnName, epoch: int) -> str | None:
        """Return the release of a process, if it is known."""
        return self._known.get((node, epoch))

    def note(self, node: OwnName, epoch: int, release: str) -> None:
        """Record the release of a process."""
        put_newest(self._known, (node, epoch), release, RELEASES_MAX)
        for peer in [each for each in self._asked if (each.own_name, each.epoch) == (node, epoch)]:
            del self._asked[peer]
            self._on_learned(peer)

    def ask(self, peer: PeerInstance) -> None:
        """Ask a peer for its release, until it is known."""
        if peer not in self._asked:
            self._asked[peer] = 0
            self._send_question(peer)

    def take_pong(self, peer: PeerInstance) -> None:
        """Repeat a question soon. Only answered pings count, so a paused peer is not refused."""
        if peer in self._asked and peer not in self._pausing:
            self._pausing.add(peer)
            self._loop.after(ASK_AGAIN_S * self._loop.speed, self._ask_again, peer)

    def forget(self, peer: PeerInstance) -> None:
        """Stop asking a peer that is no longer watched."""
        self._asked.pop(peer, None)

    def _ask_again(self, peer: PeerInstance) -> None:
        self._pausing.remove(peer)
        if peer not in self._asked:
            return
        if self._asked[peer] < QUESTIONS_MAX:
            self._send_question(peer)
        else:
            self.note(peer.own_name, peer.epoch, UNREPORTED)

    def _send_question(self, peer: PeerInstance) -> None:
        self._asked[peer] += 1
        for message in (QUESTION, wire.Ping(0)):
            self._loop.plane.send(peer.address, peer.own_name, None, message)

    def named_in(self, envelope: wire.Envelope, status: wire.Status) -> wire.Status:
        """Add both releases to prefill's refusal of this rank's layout, if they differ."""
        cause = status.cause
        theirs = self.reported(envelope.node, envelope.epoch)
        if theirs in (None, RELEASE) or cause is None or not cause.startswith("layout_mismatch: "):
            return status
        return msgspec.structs.replace(
            status, cause=f"{cause} (prefill runs kvpoll {theirs}, decode {RELEASE})"
        )
