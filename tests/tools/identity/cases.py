"""Draws the scenario of one seed: a contested room, crossed with restarts, pauses and drains."""

from __future__ import annotations

from random import Random
from typing import Any, Final

Table = dict[str, Any]

TRANSPORTS: Final = ("shm", "tcp", "nixl")
ROOM: Final = 7
START_S: Final = 6.0
"""The contested room is first used at this time, when the earlier requests are over."""

AIM_S: Final = 0.001
"""A fault of the router begins this long before the request that it is meant for."""

DISTURBANCES: Final = ("quick_restart", "pause", "rank_pause", "drain")
KINDS: Final = ("leg_repeat", "link_lag", "router_lag", *DISTURBANCES)
"""The kinds of fault that the scenarios have."""


def scenario_of(seed: int) -> Table:
    """Return the content of a scenario file. The same seed gives the same one."""
    return _Draw(seed).scenario()


class _Draw:
    """Builds one scenario.

    moments_s: when legs of the contested room are sent. Faults are drawn around these times.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = Random(f"identity/{seed}")
        self.topology = self._topology()
        self.tokens = self.rng.choice((512, 2048))
        self.requests: list[Table] = []
        self.faults: list[Table] = []
        self.moments_s: list[float] = []

    def scenario(self) -> Table:
        rng = self.rng
        self._give_own_epochs()
        # Independent draws would rarely bring two replicas' pages to one rank at the right moment.
        # So most seeds begin with such a meeting, and all get further faults at random.
        rng.choice((self._two_prompts, self._after_restart, self._after_restart, self._any_uses))()
        for _ in range(rng.choice((0, 0, 1, 2))):
            self._lag_any_link()
        for _ in range(rng.choice((0, 0, 1, 1, 2))):
            self._disturb()
        ends_s = [fault["at_s"] + fault.get("for_s", 0) for fault in self.faults]
        return {
            "title": f"identity seed {self.seed}",
            "format": 3,
            "seed": self.seed,
            "topology": self.topology,
            "workload": {"kind": "requests", "requests": self.requests},
            "timing": {"hostile_s": round(max(*self.moments_s, *ends_s) + 10), "probes": 2},
            "fault": self.faults,
        }

    def _span_s(self, shortest_s: float, longest_s: float) -> float:
        """Draw a duration. Each order of magnitude is equally likely."""
        return round(shortest_s * (longest_s / shortest_s) ** self.rng.random(), 3)

    def _add(self, kind: str, target: str, at_s: float, **parameters: Any) -> None:
        self.faults.append({"kind": kind, "target": target, "at_s": round(at_s, 3), **parameters})

    # -- the cluster, and what it has done before

    def _topology(self) -> Table:
        choice = self.rng.choice
        return {
            "transport": choice(TRANSPORTS),
            "counts_attempts": choice((True, False)),
            "dispatch": choice(("concurrent", "concurrent", "concurrent", "prefill_first")),
            "prefill": {
                "count": choice((1, 1, 1, 1, 2)),
                "tp": choice((1, 2)),
                "pp": choice((1, 1, 2)),
                # A slow prefill leaves time between the pages' arrival and their first write.
                "tokens_per_s": choice((4000, 40_000)),
            },
            "decode": {"count": 2, "tp": choice((1, 2))},
        }

    def _give_own_epochs(self) -> None:
        """Restart a replica early. Simulated engines all begin at epoch 0, unlike real ones."""
        if self.rng.random() < 0.7:
            self._add("quick_restart", self.rng.choice(("D0", "D1")), 0.1, for_s=0.1)

    def _cache_routes(self, count: int) -> None:
        """Send earlier requests. The replicas that get one then know a process of prefill."""
        for number in range(count):
            self.requests.append({"at_s": 3 + number / 2, "input_tokens": 512, "output_tokens": 2})

    # -- what the router does with the room

    def _two_prompts(self) -> None:
        """Give the room to two prompts, whose pages reach one prefill rank in another order."""
        rng = self.rng
        self._cache_routes(rng.randrange(3))
        second_s = round(START_S + self._span_s(0.005, 0.3), 3)
        self._request(START_S)
        self._request(second_s, late_side=rng.choice(("prefill", "prefill", "prefill", None)))
        self._lag_link(self._engine("decode"), self._rank("prefill"), START_S)

    def _after_restart(self) -> None:
        """Give the room to both replicas, of which one still knows prefill's predecessor."""
        rng = self.rng
        self._cache_routes(1)
        for_s = self._span_s(0.02, 0.3)
        at_s = START_S - for_s - self._span_s(0.02, 0.5)
        self._add(rng.choice(("quick_restart", "quick_restart", "drain")), "P0", at_s, for_s=for_s)
        # A replica that saw the connection close would drop its route.
        for engine in ("D0", "D1"):
            self._add("partition", engine, at_s - 0.002, for_s=for_s + 0.004, peer="P0")
        self._request(START_S, late_side=rng.choice((None, None, "prefill")))
        gap_s = self._span_s(0.005, 0.3)
        if rng.random() < 0.6:
            self._repeat_leg(START_S, side="decode", shift=1, delay_s=gap_s)
        else:
            self._request(round(START_S + gap_s, 3))
        for engine in ("D0", "D1"):
            if rng.random() < 0.6:
                self._lag_link(self._rank("decode", engine), "P0", START_S)

    def _any_uses(self) -> None:
        """Use the room up to three times, and repeat legs, also after their tombstones."""
        rng = self.rng
        self._cache_routes(rng.randrange(4))
        prompts = rng.choice((1, 1, 2, 3))
        at_s = START_S
        for _ in range(prompts):
            self._request(at_s, late_side=rng.choice((None, None, "prefill", "decode")))
            for _ in range(rng.choice((1, 1, 2) if prompts == 1 else (0, 1))):
                delays_s = (0, self._span_s(0.005, 2), self._span_s(2, 30), self._span_s(20, 400))
                self._repeat_leg(
                    at_s,
                    side=rng.choice(("prefill", "decode", "decode", "both", "both")),
                    shift=rng.randrange(2),
                    delay_s=rng.choice(delays_s),
                )
            at_s = round(at_s + self._span_s(0.005, 2), 3)

    def _request(self, at_s: float, late_side: str | None = None) -> None:
        rng = self.rng
        # Prompts of different lengths would be told apart by their number of pages alone.
        tokens = self.tokens if rng.random() < 0.9 else 1024
        request = {"at_s": at_s, "room": ROOM, "input_tokens": tokens}
        request["output_tokens"] = rng.choice((2, 2, 50))
        if rng.random() < 0.1:
            request["leaves_at_s"] = round(at_s + self._span_s(0.005, 2), 3)
        self.requests.append(request)
        self.moments_s.append(at_s)
        if late_side is not None:
            self._add("router_lag", "R", at_s - AIM_S, **{f"{late_side}_s": self._span_s(0.05, 3)})

    def _repeat_leg(self, at_s: float, side: str, shift: int, delay_s: float) -> None:
        abort_s = self._span_s(0.005, 5) if self.rng.random() < 0.2 else 0
        repeat = {"side": side, "shift": shift, "delay_s": delay_s, "abort_s": abort_s}
        self._add("leg_repeat", "R", at_s - AIM_S, **repeat)
        self.moments_s.append(at_s + delay_s)

    # -- what happens meanwhile

    def _engine(self, side: str) -> str:
        return f"{side[0].upper()}{self.rng.randrange(self.topology[side]['count'])}"

    def _rank(self, side: str, engine: str | None = None) -> str:
        name = engine or self._engine(side)
        for dimension in ("pp", "tp"):
            if self.topology[side].get(dimension, 1) > 1:
                name += f"/{dimension}{self.rng.randrange(2)}"
        return name

    def _lag_link(self, sender: str, peer: str, at_s: float) -> None:
        lag = {"for_s": self._span_s(0.2, 5), "peer": peer, "delay_s": self._span_s(0.02, 3)}
        self._add("link_lag", sender, at_s - AIM_S, **lag)

    def _lag_any_link(self) -> None:
        sender, receiver = self.rng.sample(("prefill", "decode"), 2)
        self._lag_link(self._rank(sender), self._rank(receiver), self.rng.choice(self.moments_s))

    def _disturb(self) -> None:
        rng = self.rng
        kind = rng.choice((*DISTURBANCES, "quick_restart", "quick_restart"))
        side = rng.choice(("prefill", "prefill", "decode"))
        target = self._rank(side) if kind == "rank_pause" else self._engine(side)
        for_s = self._span_s(0.02, 1) if kind == "quick_restart" else self._span_s(0.05, 20)
        moment_s = rng.choice(self.moments_s)
        if kind in ("quick_restart", "drain") and rng.random() < 0.6:
            # The new process is up in time for the leg, but its peers may not have noticed it yet.
            for_s = min(for_s, 1.0)
            at_s = moment_s - for_s - self._span_s(0.02, 0.5)
        else:
            at_s = moment_s + rng.choice((-1, 1, 1)) * self._span_s(0.002, 1)
        self._add(kind, target, at_s, for_s=for_s)
