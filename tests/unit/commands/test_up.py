"""`kvpoll up` and `kvpoll run --real` before anything runs: what they understand, and what they
refuse in one line.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvpoll.cli import main
from kvpoll.commands import up, verbs
from kvpoll.commands.plan import plan_of
from kvpoll.commands.real import real_run_of
from kvpoll.harness.cluster.child import Child
from kvpoll.sim.campaigns.plan import prepare


@pytest.fixture(autouse=True)
def _nothing_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever these tests give, no process may be started."""

    def refuse(*given: Any, **more: Any) -> Any:
        raise AssertionError("a process was started")

    monkeypatch.setattr(Child, "begin", refuse)


def test_what_is_to_be_done_has_its_times_and_the_line_says_it_again() -> None:
    words = "--kill decode0 --at 3 --for 1 --kill D1 --stop bootstrap1 --at 7 --for 2 --restart prefill0 --seed 0"
    asked = verbs.read(["up", *words.split()])
    found = [
        (fault.id, fault.target, fault.at_s, fault.for_s)
        for fault in up.wanted(asked).scenario.faults
    ]
    assert found == [
        ("kill-0", "D0", 3, 1),
        ("kill-1", "D1", 5, 2),
        ("stop-2", "B1", 7, 2),
        ("restart-3", "P0", 5, 0.2),
    ]
    assert up.line(asked) == f"kvpoll up two-pairs --profile reference {words}"


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("up --kill decode7", "unknown process 'decode7' (did you mean 'decode1'?)"),
        ("up --minutes 0.5 --kill decode0 --at 50", "--at 50: the load ends at 30 s"),
        ("up --at 3", "must follow a --kill, --stop or --restart"),
        ("up --kill D0 --at 3 --at 4", "at most once each"),
        ("up --stop D0 --for 0", "must be a number above 0"),
        ("up --profile nobody", "unknown profile 'nobody'"),
        ("up --transport carrier-pigeon", "unknown --transport 'carrier-pigeon'"),
        ("up --record /proc/nowhere/trace", "cannot be written"),
        ("up --kil D0", "kvpoll up has no option '--kil' (did you mean '--kill'?)"),
        (
            "run main --real",
            "cannot be injected into real processes; remove them, or pass --faults none",
        ),
        ("run happy --real --seeds 3", "--seeds cannot be combined with"),
        ("run happy --real --speed 1000", "--speed 1000: must be at most 200"),
        ("run happy --speed 3", "--speed requires --real"),
        ("reproduce happy --transport tcp", "--transport requires --real"),
    ],
)
def test_bad_input_is_one_line_and_nothing_starts(
    words: str, told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words.split()) == 2
    out, err = capsys.readouterr()
    assert out == "" and err.startswith("kvpoll: ") and err.count("\n") == 1 and told in err


def test_an_order_is_not_staged_on_real_processes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It was left out in silence, and the verdict was of another run."""
    path = tmp_path / "ordered.toml"
    path.write_text('title = "x"\norder = ["R dispatches: r0"]\n[workload]\nkind = "synthetic"\n')
    assert main(["run", str(path), "--real"]) == 2
    assert (
        f"{path}:2: only the simulator can follow an `order`; remove --real"
        in capsys.readouterr().err
    )


def test_the_line_of_a_real_run_stages_it_again() -> None:
    line = "kvpoll run sglang-26912 --profile sglang-0.5.23 --set waiting_timeout_s=77 --seed 0 --real --speed 20"
    arguments = verbs.read(line.split()[1:])
    staging = real_run_of(prepare(plan_of(arguments)), arguments)
    assert staging.profile.name == "sglang-0.5.23+waiting_timeout_s=77"
    assert (staging.line, staging.speed, staging.seed) == (line, 20.0, 0)


@pytest.mark.parametrize(("more", "transport"), [("", "tcp"), (" --transport shm", "shm")])
def test_a_real_run_has_its_adapters_transport_unless_another_is_chosen(
    more: str, transport: str
) -> None:
    line = f"kvpoll run happy --profile reference --adapter vllm --seed 0 --real --speed 20{more}"
    arguments = verbs.read(line.split()[1:])
    staging = real_run_of(prepare(plan_of(arguments)), arguments)
    assert (staging.line, staging.transport) == (line, transport)
