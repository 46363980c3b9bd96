"""The colours of states, shared by the figures and the HTML page. Importing this needs no
matplotlib.

They are the eight of Okabe and Ito ("Color Universal Design", 2008), which readers with any of the
common colour deficiencies can tell apart. Each state also has a short name, so that nothing depends
on colour alone.
"""

from __future__ import annotations

from typing import Final, NamedTuple

BLACK: Final = "#000000"
ORANGE: Final = "#E69F00"
SKY: Final = "#56B4E9"
GREEN: Final = "#009E73"
YELLOW: Final = "#F0E442"
BLUE: Final = "#0072B2"
VERMILLION: Final = "#D55E00"
PURPLE: Final = "#CC79A7"

INK: Final = "#1F2328"
QUIET: Final = "#59636E"
RULE: Final = "#D1D9E0"
PAPER: Final = "#FFFFFF"
BAND: Final = "#F6F8FA"
ALARM: Final = "#A40E26"
NEUTRAL: Final = "#9AA4AF"


class Look(NamedTuple):
    """How one state is painted: fill, matplotlib hatch (or ""), colour of text on it, and a short
    name.
    """

    fill: str
    hatch: str
    text: str
    short: str


POLL_LOOKS: Final[dict[str, Look | None]] = {
    "Absent": None,
    "Announced": Look("#E7EBEF", "....", INK, "Ann"),
    "Bootstrapping": Look(YELLOW, "", INK, "Boot"),
    "WaitingForInput": Look(SKY, "", INK, "WFI"),
    "Transferring": Look(BLUE, "", PAPER, "Xfer"),
    "Success": Look(GREEN, "", PAPER, "OK"),
    "Failed": Look(VERMILLION, "", PAPER, "Fail"),
    "Retired": Look("#DDE2E7", "////", INK, "Ret"),
}
"""One look per poll state; None is drawn as nothing at all."""

LEASE_LOOKS: Final[dict[str, Look | None]] = {
    "Absent": None,
    "Unreserved": None,
    "Reserved": Look(SKY, "", INK, "Resv"),
    "Exposed": Look(ORANGE, "", INK, "Expo"),
    "Draining": Look(PURPLE, "", INK, "Drain"),
    "Quarantined": Look(BLACK, "", PAPER, "Quar"),
    "Reused": Look(VERMILLION, "", PAPER, "Reus"),
    "Settled": Look(GREEN, "", PAPER, "Sett"),
    "Released": Look("#DDE2E7", "", INK, "Rel"),
}
"""Known lease states. A name that is not here is painted neutral, hatched, and named in
the legend.
"""


def poll_look(state: str) -> Look | None:
    """The look of a poll state; neutral for a name that this palette does not know; None for
    Absent.
    """
    return POLL_LOOKS[state] if state in POLL_LOOKS else neutral_look(state)


def lease_look(state: str) -> Look | None:
    """The look of a lease state; neutral for an unknown name; None where no memory is held."""
    return LEASE_LOOKS[state] if state in LEASE_LOOKS else neutral_look(state)


def neutral_look(state: str) -> Look:
    """A grey look for a state without a colour of its own; hatches tell two such states apart."""
    hatches = ("xxxx", "\\\\\\\\", "----", "||||", "++++")
    return Look("#C4CBD2", hatches[sum(map(ord, state)) % len(hatches)], INK, state[:4])
