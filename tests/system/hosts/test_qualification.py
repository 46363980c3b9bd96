"""``kvpoll doctor --hosts`` between two network namespaces, with the real libraries, on host memory
and emulated GPUs.
"""

import json
import re
import shlex
from pathlib import Path

import pytest
from support import processes
from support.emulated_cuda import driver, launch
from support.host_network import Network

pytestmark = pytest.mark.engines

PAGE = (Path(__file__).parents[3] / "docs" / "qualify.md").read_text()
ARGUMENTS = shlex.split(re.search(r"^kvpoll doctor (--hosts \S+ \S+)", PAGE, re.MULTILINE)[1])
STEPS = [
    "bytes",
    "path",
    "speed",
    "abort",
    "pause prefill",
    "pause decode",
    "kill prefill",
    "memory",
    "kill decode",
]
SERVER = {
    "host": "0.0.0.0",
    "secret_file": "secret",
    "token_file": "token",
    "allowed_prefills": ["10.0.0.0/8"],
}
GB200 = {"UCX_TLS": "cuda_copy,cuda_ipc,tcp", "UCX_CUDA_IPC_ENABLE_MNNVL": "y"}
NO_IPC = {"UCX_TLS": "tcp,cuda_copy"}
UCX_PORTS = "4000-5999"
WRITES = {"tcp_fallback": False}
ON_GPUS = pytest.mark.skipif(not driver.FOLDER, reason="make engines builds the mock driver")

EMULATOR = "import support.doctor_on_gpus"
IDLE_FENCE = """
from kvpoll.runtime.transports.reading.paths import TwoPathTransport
TwoPathTransport.close_generation = lambda self, generation: None
"""
SHORT_COPY = """
from kvpoll.runtime.transports.nixl import NixlAgent
from kvpoll.runtime.transports.nixl.lists import Lists
Lists.find = lambda *given: None
whole = NixlAgent._ranges
NixlAgent._ranges = lambda self, side, nbytes, device: whole(self, side, nbytes - (nbytes > 4096), device)
"""


class Hosts:
    def __init__(self, network):
        self.folder, self.both, self.started = (
            network.folder,
            (network.add_host(), network.add_host()),
            [],
        )
        self.both[1].limit(800)

    def at_startup(self, code, nixl="", **variables):
        """The fork server of each host runs this before it starts test processes.

        nixl: the folder of an older NIXL below that of the mock driver.
        """
        libraries = f"{driver.FOLDER}/{nixl}:{driver.FOLDER}"
        (self.folder / "sitecustomize.py").write_text(
            f"import sys\nif 'forkserver' in sys.orig_argv[-1]: exec({code!r})"
        )
        for node, host in enumerate(self.both):
            host.environment |= variables | {"MOCK_NODE": str(node)}
            host.environment["PYTHONPATH"] += f":{self.folder}:{launch.TESTS}:{libraries}"

    def without_resets(self, code, **variables):
        """As ``at_startup``, for tests in which UCX's TCP stands in for RDMA writes to a GPU.

        A TCP reset during such a write can abort decode, so decode receives none on UCX's ports.
        ``tests/system/cuda/test_dying_writer.py`` tests that abort, and the default that avoids it.
        """
        self.at_startup(code, **NO_IPC, UCX_TCP_PORT_RANGE=UCX_PORTS, **variables)
        decode = self.both[1]
        decode.sh("nft add table inet ucx")
        decode.sh("nft 'add chain inet ucx in { type filter hook input priority 0; }'")
        for end in ("sport", "dport"):
            rule = f"iif eth0 tcp {end} {UCX_PORTS} tcp flags rst drop"
            decode.sh(f"nft add rule inet ucx in {rule}")

    def start(self, index, *more):
        host = self.both[index]
        command = [*host.enter, *processes.kvpoll("doctor", *more, *ARGUMENTS, "--mib", "32")]
        self.started.append(
            processes.Process(command, env=host.environment, cwd=self.folder, merge_stderr=True)
        )
        return self.started[-1]

    def report(self, role):
        return json.loads((self.folder / f"kvpoll-doctor-{role}.json").read_text())

    def qualify(self, transport, options, *more):
        """As ``run``, without a server's options."""
        return self.run(
            transport, "--secret-file", "secret", "--options", json.dumps(options), *more
        )

    def as_vllm(self, *more, **options):
        extra = SERVER | {"transport": "nixl", "options": options}
        config = {"kv_connector": "KvpollConnector", "kv_connector_extra_config": extra}
        return self.run("--kv-transfer-config", json.dumps(config), "--devices", "cuda:1", *more)

    def run(self, *arguments):
        """The pairs of the report, on which both hosts must agree."""
        commands = [self.start(index, *arguments) for index in (0, 1)]
        outputs = [each.finish(status=None, limit_s=400).stdout for each in commands]
        report = self.report("decode")
        print(outputs[1], json.dumps([pair.get("logs") for pair in report["pairs"]], indent=1))
        assert report == self.report("prefill") and report["complete"], outputs
        found = {result for pair in report["pairs"] for result in results(pair).values()}
        status = 1 if "failed" in found else 4 if "unproven" in found else 0
        assert [each.poll() for each in commands] == [status] * 2
        assert report["healthy"] == (status == 0)
        assert all(
            step["note"] in output
            for output in outputs
            for pair in report["pairs"]
            for step in pair["steps"]
        )
        assert (self.folder / "secret").read_text().strip() not in json.dumps(report)
        return report["pairs"]


@pytest.fixture
def hosts():
    with Network() as network:
        made = Hosts(network)
        yield made
        for each in made.started:
            each.close()


def results(pair):
    return {step["step"]: step["result"] for step in pair["steps"]}


def assert_passed(pair, way):
    assert results(pair) == {
        name: "ok" for name in STEPS if name != "memory" or pair["prefill"] != "cpu"
    }
    assert pair["steps"][1]["note"].startswith("eth0 to eth0")
    assert pair["figures"]["way"] == way
    assert all(0 < pair["figures"][name] < 0.11 for name in ("gb_per_s", "bare_gb_per_s")), (
        "faster than the link"
    )


@pytest.mark.long
def test_an_sglang_server_fails_on_the_address_of_its_default_route_and_qualifies_with_the_right_one(
    hosts,
):
    options, quick = (
        {"allow_all_interfaces": True, "reads": True},
        ("--devices", "cpu", "--limit-s", "3"),
    )
    for number, host in enumerate(hosts.both, 1):
        host.sh(
            f"ip link add up0 type veth peer name up1; ip addr add 10.9.{number}.2/24 dev up0;"
            "ip link set up0 up; ip link set up1 up; ip route replace default dev up0"
        )
    [pair] = hosts.qualify("mooncake", options, *quick)
    assert results(pair) == {"bytes": "failed"} and re.match(
        "10.9.1.2.*10.9.2.2.*advertise", pair["steps"][0]["note"]
    )
    for number, host in enumerate(hosts.both, 1):
        server = json.dumps(SERVER | {"transport": "mooncake", "options": options})
        host.environment |= {"KVPOLL_OPTIONS": server, "SGLANG_HOST_IP": f"10.0.0.{number}"}
    assert_passed(*hosts.run("--devices", "cpu"), "reads")


@pytest.mark.long
def test_mooncake_without_rdma_qualifies_over_kvpolls_tcp(hosts):
    [pair] = hosts.qualify("mooncake", {"allow_all_interfaces": True}, "--devices", "cpu")
    assert_passed(pair, "sends")
    assert "over kvpoll's tcp" in pair["steps"][1]["note"]


@ON_GPUS
def test_vllms_gb200_recipe_reads_fabric_memory_over_nvlink(hosts):
    hosts.at_startup(EMULATOR, **GB200)
    [pair] = hosts.as_vllm()
    assert results(pair) == dict.fromkeys(STEPS, "ok") and pair["figures"]["way"] == "reads"
    assert "vllm-extensible" in pair["steps"][0]["note"] and pair["steps"][1]["note"].startswith(
        "no NIC to no NIC"
    )


@ON_GPUS
@pytest.mark.long
def test_a_decode_that_keeps_a_dead_prefills_memory_fails(hosts):
    """With NIXL 1.6.0, the memory comes back in spite of the cache."""
    hosts.at_startup(EMULATOR, **GB200, UCX_CUDA_IPC_CACHE="y", nixl="previous")
    [pair] = hosts.as_vllm("--limit-s", "20", "--options", '{"fence": null}')
    assert results(pair) == dict.fromkeys(STEPS, "ok") | {"memory": "failed"}
    assert "keep_mappings" in pair["steps"][-2]["note"]


@ON_GPUS
@pytest.mark.long
@pytest.mark.parametrize("variables", [GB200, NO_IPC], ids=["gb200", "only-tcp"])
def test_memory_that_nvlink_cannot_reach_is_served_and_its_path_is_unproven(hosts, variables):
    hosts.at_startup(EMULATOR, **variables)
    [pair] = hosts.as_vllm("--memory", "torch")
    assert (
        results(pair) == dict.fromkeys(STEPS, "ok") | {"path": "unproven"}
        and pair["figures"]["way"] == "tcp"
    )


@ON_GPUS
@pytest.mark.long
def test_gpu_memory_qualifies_with_the_fence(hosts):
    hosts.without_resets(EMULATOR, MC_REDIS_PASSWORD="hidden")
    [pair] = hosts.qualify("nixl", WRITES, "--devices", "cuda:1")
    assert_passed(pair, "writes")
    listed = hosts.report("decode")["hosts"]["prefill"]["environment"]
    assert "UCX_TLS" in listed and "MC_REDIS_PASSWORD" not in listed


@ON_GPUS
@pytest.mark.long
def test_a_broken_copy_fails_on_every_gpu(hosts):
    hosts.at_startup(EMULATOR + SHORT_COPY, **NO_IPC)
    pairs = hosts.qualify("nixl", WRITES)
    assert len(pairs) == len(hosts.report("decode")["hosts"]["decode"]["gpus"]) > 1
    for index, pair in enumerate(pairs):
        [step] = pair["steps"]
        assert step["result"] == "failed" and f"bytes in cuda:{index} are wrong" in step["note"]


@pytest.mark.parametrize(
    ("mistake", "options", "note"),
    [(IDLE_FENCE, WRITES, "late write"), ("", {"fence": False}, "has no fence")],
    ids=["idle", "off"],
)
@ON_GPUS
@pytest.mark.long
def test_a_disabled_fence_fails(hosts, mistake, options, note):
    hosts.without_resets(EMULATOR + mistake)
    [pair] = hosts.qualify("nixl", options, "--devices", "cuda:0", "--limit-s", "8")
    assert pair["steps"][-1]["result"] == "failed" and note in pair["steps"][-1]["note"]


def test_prefill_outlasts_a_wrong_secret_and_reports_a_decode_that_ends(hosts):
    prefill = hosts.start(0, "tcp", "--secret-file", "secret", "--devices", "cpu")
    assert (
        "rejects this secret"
        in hosts.start(1, "tcp", "--secret-file", "token").finish(status=None).stdout
    )
    decode = hosts.start(1, "tcp", "--secret-file", "secret", "--devices", "cpu")
    decode.read_until(lambda line: line.startswith("  abort"))
    decode.kill()
    assert (
        "failed: the other host's command has ended" in prefill.finish(status=1, limit_s=200).stdout
    )
    report = hosts.report("prefill")
    assert report["complete"] is False
    assert [step["result"] for step in report["pairs"][0]["steps"][:3]] == ["ok"] * 3
