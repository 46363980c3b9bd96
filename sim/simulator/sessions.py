"""Sends each later turn of a session once the previous one has been answered."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvpoll.sim.inputs.workload import Arrival, Turn
from kvpoll.sim.schedulers.router import Router
from kvpoll.spec.trace import Resulted, Stream


def send_later_turns(
    stream: Stream,
    router: Router,
    arrivals: Sequence[Arrival],
    until_s: float,
    submit: Callable[[str, Arrival], None],
) -> None:
    """Call ``submit`` for each ``Turn`` that becomes due before ``until_s``. The caller sends the
    other arrivals.

    The router sees only the first token, so each further one counts as a step of decode. An error
    ends a turn at once.
    """
    next_turns = {
        f"r{arrival.after}": (number, arrival)
        for number, arrival in enumerate(arrivals)
        if isinstance(arrival, Turn)
    }

    def answered(result: Resulted) -> None:
        if result.rid in next_turns:
            number, turn = next_turns.pop(result.rid)
            decode_steps = arrivals[turn.after].output_tokens - 1 if result.ok else 0
            wait_s = decode_steps * router.fleet.decode.iteration_s + turn.pause_s
            if result.t + wait_s < until_s:
                router.host.after(wait_s, submit, f"r{number}", turn)

    if next_turns:
        stream.subscribe(Resulted, answered)
