"""What shortens vLLM's time to the first token, on real servers with emulated forward passes."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean, median
from typing import Any, Final

from tools.bench import engines
from tools.bench.children import ROOT
from tools.bench.end_to_end import ROUTERS, download_model
from tools.bench.measured import Rounds, Row

RELEASE: Final = "0.36.0"
UNPACKED: Final = f".venv-vllm/releases/{RELEASE}/.unpacked"

FIRST_RATIO_MAX: Final = 0.55
SECOND_SAVED_STEPS_MIN: Final = 0.8


def not_installed() -> str:
    """The note for a part that cannot be measured, or an empty text."""
    is_unpacked = (ROOT / UNPACKED).exists()
    return engines.not_installed("vllm") or (
        "" if is_unpacked else f"not installed: make {UNPACKED}"
    )


def first_token(rounds: Rounds) -> Iterator[Row]:
    """A busy decode beside NixlConnector: ``tests/tools/bench/servers/first_token_steps.py``."""
    if note := not_installed():
        yield Row("vLLM: steps to the first token", None, "x the steps", note=note)
        return
    rounds.show_progress("two vLLM servers, and then two others, three minutes")
    script = "first_token_steps"
    ours, theirs = engines.run_script("vllm", script, str(rounds.count), release=RELEASE)
    for step_ms in ours:
        title = f"vLLM {RELEASE}, steps of {step_ms} ms"
        yield from step_rows(title, ours[step_ms], theirs[step_ms])


def step_rows(title: str, ours: dict[str, Any], theirs: dict[str, Any]) -> Iterator[Row]:
    """Compare the means of one step time."""
    our_first = mean(ours["first"])
    our_second = mean(ours["second"])
    their_first = mean(theirs["first"])
    their_second = mean(theirs["second"])
    steps = f"which took {ours['step_s'] * 1000:.1f} and {theirs['step_s'] * 1000:.1f} ms"
    yield Row(
        f"{title}: first token, beside NixlConnector",
        our_first / their_first,
        "x the steps",
        note=f"{our_first:.2f} against {their_first:.2f} steps, {steps}",
        most=FIRST_RATIO_MAX,
    )
    yield Row(
        f"{title}: saved until the second token",
        their_second - our_second,
        " steps",
        note=f"{our_second:.2f} against {their_second:.2f} steps",
        least=SECOND_SAVED_STEPS_MIN,
    )
    yield Row(
        f"{title}: gap between the first two tokens",
        our_second - our_first,
        " steps",
        note=f"NixlConnector {their_second - their_first:.2f}",
    )


def tokenize_once(rounds: Rounds) -> Iterator[Row]:
    """The option ``tokenize_once``, through the router: ``tests/tools/bench/servers/tokenize_once.py``."""
    has_router = (ROOT / ".venv-vllm/bin/vllm-router").exists()
    if note := not_installed() or ("" if has_router else f"not installed: make {ROUTERS}"):
        yield Row("vLLM: saved by tokenize_once", None, " ms", note=note)
        return
    rounds.show_progress("four vLLM servers and two routers, two minutes")
    download_model("vllm")
    once, twice = engines.run_script("vllm", "tokenize_once", str(rounds.count), release=RELEASE)
    for length in once:
        saved_s = [off - on for on, off in zip(once[length], twice[length], strict=True)]
        faster = sum(saving_s > 0 for saving_s in saved_s)
        times = f"{median(once[length]) * 1000:.0f} against {median(twice[length]) * 1000:.0f} ms"
        yield Row(
            f"vLLM {RELEASE}, chat of {int(length):,} tokens: saved until the first token",
            median(saved_s) * 1000,
            " ms",
            note=f"{times}; faster in {faster} of {len(saved_s)} pairs",
            least=0,
        )
