"""Campaigns on real Ray clusters.

Each runs in a network namespace that has only loopback, with usage statistics off.
"""

import json
import os
import re
import tempfile
from pathlib import Path

import pytest
from support import processes

from kvpoll.cli import main

ALONE = ["unshare", "-rn", "sh", "-ec", 'ip link set lo up; exec "$@"', "-"]
TIMINGS = ("wall_s", "events_per_s", "simulated_per_real")

PRIVATE = """
import subprocess
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.campaigns import ray_campaign
from kvpoll.spec.source import BadInput

with ray_campaign.connected(1):
    print([each["verdict"] for each in ray_campaign.played_on_ray(prepare(Plan("happy")), [0, 1])])
    print(subprocess.check_output(["ss", "-Hltn"], text=True))
    ray_campaign.simulator_digest = lambda: "another version"
    try:
        list(ray_campaign.played_on_ray(prepare(Plan("happy")), [0]))
    except BadInput as error:
        print(error)
"""


def without_timings(records):
    return [{key: each[key] for key in each if key not in TIMINGS} for each in records]


def python_alone(*words, cwd, **environment):
    pytest.importorskip("ray")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    # the path of a Unix socket has at most 107 bytes
    with tempfile.TemporaryDirectory(prefix="ray") as short:
        settings = inherited | {
            "HOME": short,
            "RAY_TMPDIR": short,
            "RAY_USAGE_STATS_ENABLED": "0",
            **environment,
        }
        command = [*ALONE, *processes.python(*words)]
        return processes.run(
            command, cwd=cwd, env=settings, variables=processes.WITH_SUPPORT, limit_s=600
        ).stdout


@pytest.mark.slow
@pytest.mark.long
def test_two_nodes_give_the_local_results_although_a_worker_and_a_node_are_killed(tmp_path):
    program = Path(__file__).with_name("ray_cluster.py")
    printed = python_alone(program, cwd=tmp_path, RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")
    found = json.loads(printed.splitlines()[-1])
    assert found["nodes"] == 2
    assert len(found["local"]) == 8
    assert without_timings(found["ray"]) == without_timings(found["local"])


@pytest.fixture(scope="module")
def private_output(tmp_path_factory):
    """What ``PRIVATE`` prints. It runs once, because Ray takes seconds to start."""
    return python_alone("-c", PRIVATE, cwd=tmp_path_factory.mktemp("private"))


@pytest.mark.slow
def test_a_private_cluster_runs_the_seeds(private_output):
    assert "['holds', 'holds']" in private_output


@pytest.mark.slow
def test_a_private_cluster_listens_on_loopback_only(private_output):
    hosts = set(re.findall(r"^LISTEN +\d+ +\d+ +(\S+):\d+", private_output, re.MULTILINE))
    assert hosts
    assert hosts <= {"127.0.0.1", "[::ffff:127.0.0.1]", "[::1]"}


@pytest.mark.slow
def test_a_node_with_another_simulator_is_refused(private_output):
    assert "a Ray node has another version of kvpoll" in private_output


def test_without_ray_the_error_names_the_extra(monkeypatch, capsys):
    monkeypatch.setattr("kvpoll.sim.campaigns.ray_campaign.find_spec", lambda name: None)
    assert main(["run", "happy", "--seeds", "1", "--backend", "ray"]) == 2
    assert "kvpoll[ray]" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.long
def test_a_hunt_on_ray_finds_the_seed_that_a_local_one_finds(tmp_path, monkeypatch, capsys):
    words = ["run", "fleet", "--swarm", "--first", "--defect", "pages-reused-at-once", "--json"]
    program = f"from kvpoll.cli import main; assert main({[*words, '--backend', 'ray']}) == 1"
    on_ray = json.loads(python_alone("-c", program, cwd=tmp_path))
    monkeypatch.chdir(tmp_path)
    assert main(words) == 1
    local = json.loads(capsys.readouterr().out)
    assert without_timings(on_ray["runs"]) == without_timings(local["runs"])
    assert on_ray["found"]["seed"] == local["found"]["seed"]
