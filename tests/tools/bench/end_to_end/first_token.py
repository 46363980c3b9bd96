"""The rows of ``first-token`` and ``tokenize-once``: what shortens vLLM's time to the first token.

They come from ``servers/first_token_steps.py`` and ``servers/tokenize_once.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean, median
from typing import Final

from tools.bench.end_to_end.scripts import ROUTERS_TARGET, download_model, run_script
from tools.bench.environments import VLLM, not_installed
from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from tools.bench.servers.records import TokenSteps

RELEASE: Final = "0.36.0"
RELEASE_TARGET: Final = f".venv-vllm/releases/{RELEASE}/.unpacked"

FIRST_RATIO_MAX: Final = 0.55
SECOND_SAVED_STEPS_MIN: Final = 0.8


def first_token(rounds: Rounds) -> Iterator[Row]:
    """Yield the steps that a busy decode takes to the first two tokens, beside NixlConnector."""
    if note := not_installed(VLLM.target, RELEASE_TARGET):
        yield Row("vLLM: steps to the first token", None, "x the steps", note=note)
        return
    rounds.show_progress("two vLLM servers, and then two others, three minutes")
    ours, theirs = run_script(VLLM, "first_token_steps", rounds.count, release=RELEASE)
    for step_ms in ours:
        title = f"vLLM {RELEASE}, steps of {step_ms} ms"
        yield from _step_rows(title, TokenSteps(**ours[step_ms]), TokenSteps(**theirs[step_ms]))


def _step_rows(title: str, ours: TokenSteps, theirs: TokenSteps) -> Iterator[Row]:
    """Compare the means at one step time.

    The second token is reported too, because a first token that comes early could only widen the
    gap to the second.
    """
    our_first = mean(ours.first)
    our_second = mean(ours.second)
    their_first = mean(theirs.first)
    their_second = mean(theirs.second)
    step_times = f"which took {ours.step_s * 1000:.1f} and {theirs.step_s * 1000:.1f} ms"
    yield Row(
        f"{title}: first token, beside NixlConnector",
        our_first / their_first,
        "x the steps",
        note=f"{our_first:.2f} against {their_first:.2f} steps, {step_times}",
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
    """Yield the time that the option ``tokenize_once`` saves. The baseline is kvpoll without it."""
    note = not_installed(VLLM.target, RELEASE_TARGET)
    if not note and not (VLLM.home / "bin" / "vllm-router").exists():
        note = f"not installed: make {ROUTERS_TARGET}"
    if note:
        yield Row("vLLM: saved by tokenize_once", None, " ms", note=note)
        return
    rounds.show_progress("four vLLM servers and two routers, two minutes")
    download_model(VLLM)
    once, twice = run_script(VLLM, "tokenize_once", rounds.count, release=RELEASE)
    for tokens in once:
        yield _saving_row(int(tokens), once[tokens], twice[tokens])


def _saving_row(tokens: int, once_s: list[float], twice_s: list[float]) -> Row:
    """Both lists have the same chats, so the figure is the median of each chat's saving."""
    savings_s = [twice - once for once, twice in zip(once_s, twice_s, strict=True)]
    faster = [saving_s for saving_s in savings_s if saving_s > 0]
    times = f"{median(once_s) * 1000:.0f} against {median(twice_s) * 1000:.0f} ms"
    return Row(
        f"vLLM {RELEASE}, chat of {tokens:,} tokens: saved until the first token",
        median(savings_s) * 1000,
        " ms",
        note=f"{times}; faster in {len(faster)} of {len(savings_s)} pairs",
        least=0,
    )
