"""Cache groups in the simulator, the explorer and real processes, with a failure in any of them."""

from __future__ import annotations

import tomllib
from unittest import mock

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import find
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WritePosted, WriteSettled
from kvpoll.statemachine.prefill.chunks import Chunks

ONE = {"kind": "requests", "requests": [{"at_s": 1, "input_tokens": 4000, "output_tokens": 2}]}


def small(**faults):
    return tomllib.loads(find("cache-groups-small").read_text()) | {"faults": faults}


@pytest.mark.parametrize("adapter", ["vllm", "sglang"])
def test_a_write_fails_in_every_group_that_is_written_and_nothing_breaks(adapter):
    failed = set()
    for seed in range(2):
        events = []
        assert not sim.run("cache-groups", seed=seed, adapter=adapter, events=events).violations
        groups = {
            each.write: each.target_pages[0] // 64
            for each in events
            if isinstance(each, WritePosted)
        }
        failed |= {
            groups[each.write] for each in events if isinstance(each, WriteSettled) and not each.ok
        }
    assert set(groups.values()) == {0, 1, 2, 3}, "all but decode's own draft"
    assert failed == {0, 1, 2, 3}


def test_two_groups_hold_in_every_interleaving():
    assert not sim.explore(small(write_partial=1, write_late=1)).violations


def test_a_success_that_waits_for_only_one_group_gives_wrong_kv():
    post = Chunks.post

    def post_uncounted(self, *arguments):
        post(self, *arguments)
        self.rank.deliver("WriteCompleted", arguments[0].incarnation)

    with mock.patch.object(Chunks, "post", post_uncounted):
        result = sim.explore(small(write_late=1), only=["S5"])
    assert "S5" in {each.invariant for each in result.violations}


@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_a_required_group_on_one_side_fails_every_request(side):
    scenario = {
        "title": "",
        "topology": {"groups": {"window": {"on": side}}},
        "workload": ONE,
        "timing": {"probes": 0},
    }
    (violation,) = sim.run(scenario).violations
    assert violation.invariant == "L8"
    assert "(layout_mismatch)" in violation.text


@pytest.mark.parametrize(
    ("group", "reason"),
    [({"on": "decoder"}, "unknown side 'decoder'"), ({"token": 1}, "tokens"), (3, "table")],
)
def test_a_malformed_group_is_refused(group, reason):
    with pytest.raises(BadInput, match=reason):
        sim.run({"title": "", "topology": {"groups": {"window": group}}, "workload": ONE})


@pytest.mark.slow
def test_real_processes_move_the_bytes_of_every_group(tmp_path, capsys):
    text = (
        find("cache-groups")
        .read_text()
        .replace("rate_per_s = 3", "rate_per_s = 1")
        .replace("0.04", "0.1")
    )
    (tmp_path / "groups.toml").write_text(text.replace("share = 0.05", "share = 0.2"))
    assert main(["run", str(tmp_path / "groups.toml"), "--real", "--transport", "tcp"]) == 0
    assert "exactly as groups expects" in capsys.readouterr().out
