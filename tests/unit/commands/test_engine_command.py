"""`kvpoll run FILE --engine NAME`: what cannot be staged is told in one line before anything
starts.
"""

from __future__ import annotations

import dataclasses
import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from kvpoll.cli import main
from kvpoll.commands.engine import scratch_folder
from kvpoll.harness import engine_run as engine
from kvpoll.harness.engine_run import check
from kvpoll.harness.servers.server import Pair
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

PROTOCOL = load()


class Here(Pair):
    """A pair of an engine that aborts nothing on one side alone."""

    CONNECTORS = ("kvpoll", "own")
    ROOMLESS = ("own",)
    LONGEST = 100
    CAN_ABORT = False


def scenario(name: str) -> Scenario:
    return load_scenario(find(name), PROTOCOL)


def refused(story: Scenario, connector: str = "own") -> str:
    with pytest.raises(BadInput) as error:
        check(story, story.faults, Here, connector)
    return str(error.value).partition(": ")[2]


def test_every_incident_can_be_staged_with_kvpoll_but_for_what_an_engine_does_not_offer() -> None:
    for name in names_available("engines"):
        story = scenario(name)
        if name in ("prefill-aborts", "decode-aborts"):
            assert "this engine cannot abort a request on one side only" in refused(story, "kvpoll")
        else:
            check(story, story.faults, Here, "kvpoll")


def test_what_cannot_be_staged_is_named() -> None:
    assert refused(scenario("write-late")) == (
        "cannot inject fault 'write_late': the own connector has no fault hooks; remove it, or pass --faults none"
    )
    assert (
        refused(scenario("room-again"))
        == "requests cannot set a room number with the own connector"
    )
    assert refused(scenario("sglang-25125")).startswith("prefill has several engines or ranks")
    killed = scenario("prefill-killed")
    server = dataclasses.replace(killed.faults[0], target="B0")
    assert (
        refused(dataclasses.replace(killed, faults=(server,)))
        == "B0 runs inside the prefill process here; target P0 instead"
    )
    ordered = dataclasses.replace(killed, order=("R dispatches: r0",))
    assert refused(ordered) == "only the simulator can follow an `order`; remove --engine"
    early = dataclasses.replace(killed.faults[0], trigger={"event": "Computed", "node": "P0"})
    assert refused(dataclasses.replace(killed, faults=(early,))).startswith(
        "with the own connector a fault cannot be triggered by {"
    )


def test_a_connector_that_is_not_installed_is_told_with_its_package(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(Here, "CONNECTORS", ("kvpoll", "mooncake"))
    monkeypatch.setattr(engine, "pair_class", lambda name: Here)
    monkeypatch.setattr(engine, "find_spec", lambda name: None)
    with (
        pytest.raises(BadInput, match="not installed; pip install mooncake-transfer"),
        engine.serving("here", "mooncake", tmp_path, print),
    ):
        pass


@pytest.mark.parametrize(
    ("more", "told"),
    [(["--record", "x.jsonl"], "cannot be combined with --real or --record"), (["--real"], "cannot be combined with --real or --record"),
     (["--profile", "sglang-0.5.23"], "the servers can only run profile reference, not sglang-0.5.23")],
)  # fmt: skip
def test_options_that_would_do_nothing_are_refused(
    more: list[str], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "prefill-killed", "--engine", "vllm", *more]) == 2
    assert told in capsys.readouterr().err


@pytest.mark.skipif(find_spec("vllm") is not None, reason="vLLM is installed here")
def test_an_engine_that_is_not_installed_is_told_with_the_way_to_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["run", "prefill-killed", "--engine", "vllm"]) == 2
    assert (
        "not installed in this environment; in a checkout, run `make .venv-vllm/.installed`"
        in capsys.readouterr().err
    )
    assert main(["run", "prefill-killed", "--connector", "nixl"]) == 2
    assert "requires --engine" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("message", "is_kept"), [("its whole log is {log}", True), ("another problem", False)]
)
def test_the_servers_folder_is_kept_only_if_the_error_names_a_log_in_it(
    message, is_kept, tmp_path, monkeypatch
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(BadInput), scratch_folder("vllm") as folder:
        log = folder / "prefill.log"
        log.touch()
        raise BadInput(message.format(log=log))
    assert log.exists() == folder.exists() == is_kept
