"""The path and the number of mappings for each recipe of docs/recipes.md, on the oldest and the
newest NIXL.

The mock has no NIC, so the library's own TCP stands in for InfiniBand. The recipe for EFA is not
run.
"""

from collections.abc import Callable
from typing import NamedTuple

import pytest
from support.emulated_cuda import driver
from support.waiting import until
from system.cuda.cuda_ranks import (
    FABRIC,
    LAYOUT,
    NEIGHBOUR,
    Cluster,
    paths,
    with_a_nic,
    with_nvlink_between_nodes,
)

from kvpoll.engines import library_settings
from kvpoll.runtime.transports.agents.libraries import library_of

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

STAGING_BUFFERS = 4
REQUEST_BYTES = 12 * len(LAYOUT.planes) * LAYOUT.page_bytes


def start_ucx():
    from nixl_cu12._api import nixl_agent, nixl_agent_config

    return nixl_agent("expert weights", nixl_agent_config(enable_prog_thread=False))


def start_ucx_after_the_plugin():
    library_settings.before_model_loads({"transport": "nixl"})
    return start_ucx()


class Recipe(NamedTuple):
    """maps: the KV goes through a mapping. keeps: even the newest library cannot unmap. options:
    decode's.
    """

    transport: str
    variables: dict
    machines: tuple = ({}, {})
    way: str = "reads"
    maps: bool = True
    keeps: bool = False
    prepare: Callable = int
    options: tuple = ()


RACK, NODES, MNNVL = (FABRIC, NEIGHBOUR), ({}, {"node": 9}), {"UCX_CUDA_IPC_ENABLE_MNNVL": "y"}
RECIPES = {
    "one-node": Recipe("nixl", {}),
    "infiniband": Recipe(
        "nixl", {"UCX_TLS": "tcp,cuda_copy"}, NODES, "writes", maps=False, prepare=with_a_nic
    ),
    "gb200": Recipe("nixl", MNNVL | {"UCX_TLS": "cuda_copy,cuda_ipc,tcp"}, RACK),
    "gb200-eplb": Recipe("nixl", MNNVL, RACK, prepare=start_ucx_after_the_plugin),
    "ucx-started-first": Recipe("nixl", {}, keeps=True, prepare=start_ucx),
    "no-reads": Recipe("nixl", {}, way="writes", options=(("reads", False),)),
    "mooncake-one-node": Recipe("mooncake", {"MC_INTRANODE_NVLINK": "1"}),
    "mooncake-infiniband": Recipe("mooncake", {"MC_FORCE_TCP": "1"}, NODES, "writes", maps=False),
    "mooncake-gb200": Recipe(
        "mooncake",
        {"MC_FORCE_MNNVL": "1"},
        RACK,
        maps=False,
        prepare=with_nvlink_between_nodes,
    ),
}
CASES = [(name, "newest") for name in RECIPES] + [
    (name, "oldest") for name in RECIPES if "mooncake" not in name
]
CASES += [(name, "previous") for name in RECIPES if "mooncake" in name]


@pytest.mark.parametrize(("name", "release"), CASES)
def test_a_recipe_takes_the_librarys_link_and_maps_the_pool_once(tmp_path, name, release):
    recipe = RECIPES[name]
    library = library_of(recipe.transport)
    keeps = recipe.keeps or (release == "oldest" and recipe.maps)
    keeps |= (name, release) == ("mooncake-gb200", "previous")
    versions = {
        "oldest": library.sound_from,
        "previous": library.tested[-2],
        "newest": library.tested[-1],
    }
    with Cluster(tmp_path, recipe.transport, recipe.variables | {"MOCK_NIXL": release}) as cluster:
        prefill = cluster.prefill(prepare=recipe.prepare, **recipe.machines[0])
        settings = {"options": dict(recipe.options)}
        decode = cluster.decode(prepare=recipe.prepare, settings=settings, **recipe.machines[1])
        mapper, owner = (decode, prefill) if recipe.way == "reads" else (prefill, decode)
        assert decode.call("library") == versions[release]
        imports = set()
        for served in (1, 2, 3):
            assert cluster.serve(prefill, decode) == {"ok"} and paths(decode) == [recipe.way]
            assert mapper.call("count", "peer_bytes") == recipe.maps * served * REQUEST_BYTES
            imports.add(mapper.call("count", "imports"))
        # A view also holds prefill's buffers. NIXL's first contact maps one allocation more, unless
        # that happens to be one which its cache then keeps.
        packs = recipe.way == "reads" and prefill.call("has_packer")
        wanted = len(LAYOUT.planes) + STAGING_BUFFERS * (packs and not keeps)
        extra = recipe.transport == "nixl" and (recipe.way == "writes" or not keeps)
        extras = (0, 1) if keeps and packs else (extra,)
        assert imports in [{recipe.maps * (wanted + each)} for each in extras]
        assert owner.call("count", "imports") == 0
        assert [each.call("count", "calls_without_context") for each in (prefill, decode)] == [0, 0]
        log = decode.place.log.read_text()
        assert (
            ("mappings_kept" in log) == keeps
            and f"way={recipe.way}" in log
            and "mappings_repeated" not in log
        )
        if recipe.maps and not keeps:
            owner.kill()
            until(lambda: mapper.call("count", "imported_bytes") == 0, "the end of the mappings")
            assert mapper.call("count", "device_waits") == 0, "which would break a graph capture"
