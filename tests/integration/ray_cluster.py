"""Runs a campaign on a real two-node Ray cluster, and prints the results as JSON.

Start it in a network namespace.
"""

import json
import os
import signal
from pathlib import Path

from ray.cluster_utils import Cluster
from support import processes
from support.waiting import until

from kvpoll.sim.campaigns.campaign import record_of
from kvpoll.sim.campaigns.plan import Plan, prepare

SPY = """
import os, time
from pathlib import Path
from kvpoll.spec.trace import Healed
from kvpoll.testing import invariant

@invariant("Holds. It shows the test which worker runs a seed, and keeps the seed there until the test lets it go.")
def spy(event: Healed):
    import ray
    if ray.is_initialized():
        Path(FOLDER, f"{ray.get_runtime_context().get_node_id()}.{os.getpid()}.running").touch()
        while not Path(FOLDER, "go").exists():
            time.sleep(0.02)
"""
SEEDS = 8


def workers(count):
    """Wait until this many workers have begun a seed, and return the node and pid of each."""
    until(
        lambda: len(list(Path().glob("*.running"))) >= count,
        f"{count} workers run a seed",
        limit_s=120,
    )
    names = [path.stem.split(".") for path in Path().glob("*.running")]
    return {(node, int(pid)) for node, pid in names}


def campaign(cluster, second):
    """One worker is killed in the middle of a seed, and then the whole second node."""
    words = ["run", "happy", "--swarm", "--check", "spy.py", "--seeds", str(SEEDS)]
    words += ["--backend", "ray", "--json"]
    with processes.Process(
        processes.kvpoll(*words), variables={"RAY_ADDRESS": cluster.address}
    ) as driver:
        first = workers(2)
        on_head_node = next(pid for node, pid in first if node != second.node_id)
        os.kill(on_head_node, signal.SIGKILL)
        workers(3)
        cluster.remove_node(second, allow_graceful=False)
        Path("go").touch()
        printed = driver.finish(status=None, limit_s=200).stdout
        assert printed.startswith("{"), printed[:1000]
        return len({node for node, _ in first}), json.loads(printed)["runs"]


if __name__ == "__main__":
    Path("spy.py").write_text(f"FOLDER = {str(Path.cwd())!r}{SPY}")
    prepared = prepare(Plan("happy", faults="swarm", checks=["spy.py"]))
    local = [record_of(prepared, seed) for seed in range(SEEDS)]
    node = {"num_cpus": 1, "object_store_memory": 80 << 20}
    quick = {"health_check_initial_delay_ms": 0, "health_check_period_ms": 500}
    cluster = Cluster(
        True, head_node_args={**node, "include_dashboard": False, "_system_config": quick}
    )
    try:
        nodes, on_ray = campaign(cluster, cluster.add_node(**node))
    finally:
        cluster.shutdown()
    print(json.dumps({"nodes": nodes, "local": local, "ray": on_ray}))
