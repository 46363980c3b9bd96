"""``kvpoll doctor --pair``: checks a running prefill and decode server through HTTP alone."""

from __future__ import annotations

import argparse
import math
import os
from typing import Final

from kvpoll.commands.screen import Screen
from kvpoll.commands.status import exit_status
from kvpoll.harness.pair_check.check import GAP_MAX, PairCheck, Step
from kvpoll.harness.pair_check.client import KEY_VARIABLE
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.source import BadInput

FLAGS: Final = ("router", "api-key", "max-gap")
"""The flags that are valid only with --pair."""

NOTE_COLUMN: Final = 20


def add(parser: argparse.ArgumentParser) -> None:
    """Declare --pair and its options."""
    parser.add_argument(
        "--pair",
        nargs=2,
        metavar=("PREFILL_URL", "DECODE_URL"),
        help=(
            "check through HTTP that these running servers of vLLM or SGLang, with any of their "
            "supported connectors, move KV and agree"
        ),
    )
    parser.add_argument(
        "--router", metavar="URL", help="with --pair: also send a request through this router"
    )
    parser.add_argument(
        "--api-key", metavar="KEY", help=f"with --pair: the servers' key (default: ${KEY_VARIABLE})"
    )
    parser.add_argument(
        "--max-gap",
        metavar="X",
        type=float,
        help=(
            "with --pair: the most by which an answer's logprobs may differ on average "
            f"(default: {GAP_MAX})"
        ),
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the check, print each step as it ends, and return the exit status."""
    gap_max = GAP_MAX if arguments.max_gap is None else arguments.max_gap
    if not 0 < gap_max < math.inf:
        raise BadInput(f"--max-gap is {gap_max:g}; give a number above 0, such as {GAP_MAX}")
    api_key = (arguments.api_key or os.environ.get(KEY_VARIABLE, "")).strip()
    check = PairCheck(arguments.pair, arguments.router, api_key, gap_max, arguments.limit_s)
    steps = []
    with screen.status("checking the pair") as show_status:
        for step in check.steps(lambda name: show_status(f"checking the {name}")):
            steps.append(step)
            if not arguments.json:
                _show(step, screen)
    failed = steps[-1].step if steps[-1].result == "failed" else None
    unproven = [f"{name}: {note}" for name, result, note in steps if result == "unproven"]
    conclusion = Conclusion(is_broken=failed is not None, undecided=() if failed else unproven)
    if arguments.json:
        screen.json(
            {
                "healthy": bool(conclusion),
                **conclusion.as_json(),
                "failed": failed,
                "steps": [step._asdict() for step in steps],
                "gaps": {len(probe.answer.prompt): round(probe.gap, 4) for probe in check.probes},
                "timing": check.timing._asdict(),
            }
        )
    elif failed or conclusion:
        screen.say()
        screen.conclude(failed or "", "the pair moves KV, and its servers agree")
    return exit_status(conclusion, screen)


def _show(step: Step, screen: Screen) -> None:
    line = f"{step.step:<10}{step.result:<10}{step.note}"
    screen.wrap(line, 0, NOTE_COLUMN, "red" if step.result == "failed" else None)
