"""``kvpoll doctor --hosts`` between two network namespaces, with the real libraries, on host memory and emulated GPUs."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from support.emulated_cuda import launch
from support.host_network import Network

pytestmark = pytest.mark.engines

PAGE = (Path(__file__).parents[2] / "docs" / "qualify.md").read_text()
ARGUMENTS = shlex.split(re.search(r"^kvpoll doctor nixl (--hosts .*)$", PAGE, re.MULTILINE)[1])
STEPS = ["bytes", "path", "speed", "abort", "pause prefill", "pause decode", "kill prefill", "kill decode"]
ON_GPU = {"module": "support.emulated_cuda.real_nixl"}

EMULATOR = (launch.HERE / "startup" / "sitecustomize.py").read_text()
IDLE_FENCE = """
from kvpoll.runtime.transports.agents.generations import AgentTransport
AgentTransport.close_generation = lambda self, generation: None
"""
SHORT_COPY = """
from kvpoll.runtime.transports.nixl import NixlAgent
whole = NixlAgent._ranges
NixlAgent._ranges = lambda self, side, nbytes, device: whole(self, side, nbytes - (nbytes > 4096), device)
"""


class Hosts:
    def __init__(self, network):
        self.folder, self.both, self.started = network.folder, (network.add_host(), network.add_host()), []
        self.both[1].limit(800)

    def at_startup(self, code, **variables):
        """The fork server of each host runs this before it starts test processes."""
        (self.folder / "sitecustomize.py").write_text(
            f"import sys\nif 'forkserver' in sys.orig_argv[-1]: exec({code!r})"
        )
        for host in self.both:
            host.environment |= variables
            host.environment["PYTHONPATH"] += f":{self.folder}:{launch.TESTS}"

    def start(self, index, transport, *more):
        host = self.both[index]
        command = [
            *host.enter,
            sys.executable,
            "-P",
            "-m",
            "kvpoll",
            "doctor",
            transport,
            *ARGUMENTS,
            "--mib",
            "32",
            *more,
        ]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        self.started.append(subprocess.Popen(command, env=host.environment, cwd=self.folder, **streams))
        return self.started[-1]

    def report(self, role):
        return json.loads((self.folder / f"kvpoll-doctor-{role}.json").read_text())

    def qualify(self, transport, options, *more):
        """The pairs of the report, on which both hosts must agree."""
        commands = [self.start(index, transport, "--options", json.dumps(options), *more) for index in (0, 1)]
        outputs = [each.communicate(timeout=400)[0] for each in commands]
        report = self.report("decode")
        print(outputs[1], json.dumps([pair.get("logs") for pair in report["pairs"]], indent=1))
        assert report == self.report("prefill") and report["complete"], outputs
        assert [each.returncode for each in commands] == [not report["healthy"]] * 2
        assert report["healthy"] == all(pair["steps"][-1]["result"] != "failed" for pair in report["pairs"])
        assert all(step["note"] in output for output in outputs for pair in report["pairs"] for step in pair["steps"])
        assert (self.folder / "secret").read_text().strip() not in json.dumps(report)
        return report["pairs"]


@pytest.fixture
def hosts():
    with Network() as network:
        made = Hosts(network)
        yield made
        for each in made.started:
            each.kill()
            each.wait()


def assert_passed(pair, protection):
    assert [(step["step"], step["result"]) for step in pair["steps"]] == [(name, "ok") for name in STEPS]
    assert pair["steps"][1]["note"].startswith("eth0 to eth0")
    assert pair["figures"]["protection"] == protection
    assert all(0 < pair["figures"][name] < 0.11 for name in ("gb_per_s", "bare_gb_per_s")), "faster than the link"


def test_host_memory_qualifies_where_decode_reads(hosts):
    [pair] = hosts.qualify("mooncake", {"allow_all_interfaces": True, "reads": True}, "--devices", "cpu")
    assert_passed(pair, "reads")


def test_gpu_memory_qualifies_with_the_fence(hosts):
    hosts.at_startup(EMULATOR, UCX_TLS="tcp", MC_REDIS_PASSWORD="hidden")
    [pair] = hosts.qualify("nixl", ON_GPU, "--devices", "cuda:1")
    assert_passed(pair, "generations")
    listed = hosts.report("decode")["hosts"]["prefill"]["environment"]
    assert "UCX_TLS" in listed and "MC_REDIS_PASSWORD" not in listed


def test_a_broken_copy_fails_on_every_gpu(hosts):
    hosts.at_startup(EMULATOR + SHORT_COPY)
    pairs = hosts.qualify("nixl", ON_GPU)
    assert len(pairs) == len(hosts.report("decode")["hosts"]["decode"]["gpus"]) > 1
    for index, pair in enumerate(pairs):
        [step] = pair["steps"]
        assert step["result"] == "failed" and f"bytes in cuda:{index} are wrong" in step["note"]


@pytest.mark.parametrize(
    ("mistake", "options", "note"),
    [(IDLE_FENCE, {}, "late write"), ("", {"fence": False}, "has no fence")],
    ids=["idle", "off"],
)
def test_a_disabled_fence_fails(hosts, mistake, options, note):
    hosts.at_startup(EMULATOR + mistake, UCX_TLS="tcp")
    [pair] = hosts.qualify("nixl", ON_GPU | options, "--devices", "cuda:0", "--limit-s", "8")
    assert pair["steps"][-1]["result"] == "failed" and note in pair["steps"][-1]["note"]


def test_prefill_outlasts_a_wrong_secret_and_reports_a_decode_that_ends(hosts):
    prefill = hosts.start(0, "tcp", "--devices", "cpu")
    assert "rejects this secret" in hosts.start(1, "tcp", "--secret-file", "token").communicate(timeout=60)[0]
    decode = hosts.start(1, "tcp", "--devices", "cpu")
    assert any(line.startswith("  abort") for line in decode.stdout)
    decode.kill()
    assert "failed: the other host's command has ended" in prefill.communicate(timeout=200)[0]
    report = hosts.report("prefill")
    assert (prefill.returncode, report["complete"]) == (1, False)
    assert [step["result"] for step in report["pairs"][0]["steps"][:3]] == ["ok"] * 3
