"""The settings of the built-in connectors become kvpoll's options, or are named; and each rank gets
its NICs.
"""

import json
import os
import re
import shlex
import sys
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest
from support import nixl_double

from kvpoll.engines import options, recipes
from kvpoll.runtime import transports
from kvpoll.runtime.pools.pool import zeros
from kvpoll.runtime.transports import checked, make
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.spec.source import BadInput

PAGE = (Path(__file__).parents[3] / "docs" / "recipes.md").read_text()
TABLE = {"0": "mlx5_0", "1": "mlx5_1, mlx5_2"}


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    """It has the address 10.0.0.1, three NICs and no variables."""
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(recipes, "is_own", "10.0.0.1".__eq__)
    monkeypatch.setattr(nics, "CLASSES", tmp_path)
    for number in range(3):
        (tmp_path / f"infiniband/mlx5_{number}/ports/1/counters").mkdir(parents=True)


def from_vllm(extra):
    return recipes.carry_over(*recipes.split_vllm(extra), recipes.VLLM)


ADDED = [
    {"options": {"allow_all_interfaces": True, "nics": "mlx5_0,mlx5_1,mlx5_2,mlx5_3"}},
    {"options": {"allow_all_interfaces": True}},
    {"advertise": "10.0.0.1"},
    {"numbers": {"bootstrap_timeout_s": 120}},
    {"options": {"backend": "LIBFABRIC"}},
    {"options": {"backend": "LIBFABRIC"}},
]


@pytest.mark.parametrize("number", range(len(ADDED)))
def test_the_recipes_of_the_guide_carry_over_without_a_warning(number):
    diff = re.findall(r"```diff\n(.*?)```", PAGE, re.DOTALL)[number]
    words = shlex.split(
        " ".join(line[1:].rstrip("\\") for line in diff.splitlines() if line[0] != "-")
    )
    os.environ.update(word.split("=", 1) for word in words if "=" in word)
    flags = dict(pairwise(words))
    if "sglang" in words:
        recipe = recipes.from_sglang(
            json.loads(os.environ["KVPOLL_OPTIONS"]), flags.get("--disaggregation-ib-device")
        )
    else:
        recipe = from_vllm(json.loads(flags["--kv-transfer-config"])["kv_connector_extra_config"])
    assert recipe == (recipe.options | ADDED[number], [])
    options.check(recipe.options, "the guide")
    checked(recipe.options["transport"], recipe.options.get("options", {}))


def test_what_has_no_effect_is_named_and_opens_no_port():
    names = [
        "MC_FORCE_MNNVL",
        "UCX_TLS",
        "SGLANG_HOST_IP",
        "MOONCAKE_PROTOCOL",
        "SGLANG_DISAGGREGATION_OF_A_LATER_RELEASE",
    ]
    os.environ.update(dict.fromkeys(names, "10.0.0.1"))
    found, warnings = recipes.from_sglang({"transport": "tcp"}, "mlx5_0")
    assert found == {"transport": "tcp"}
    assert all(name in " ".join(warnings) for name in [*names, "--disaggregation-ib-device"])


def test_an_option_wins_and_another_nodes_address_is_not_advertised():
    os.environ.update(VLLM_NIXL_SIDE_CHANNEL_HOST="10.0.0.9", VLLM_HOST_IP="10.0.0.1")
    own = {"transport": "nixl", "host": "0.0.0.0", "options": {"backend": "UCX"}}
    found, warnings = from_vllm(
        own | {"backends": ["LIBFABRIC"], "ucx_backend_params": {"num_workers": 2}}
    )
    assert found == own | {
        "advertise": "10.0.0.1",
        "options": {"backend": "UCX", "parameters": {"num_workers": "2"}},
    }
    assert [each.split()[4] for each in warnings] == ["backends:", "VLLM_NIXL_SIDE_CHANNEL_HOST:"]
    assert own["options"] == {"backend": "UCX"}


@pytest.mark.parametrize(
    "bad", [{"backends": ["UCX", "GDS"]}, {"ucx_backend_params": "{"}, {"kv_lease_duration": []}]
)
def test_a_value_that_cannot_be_translated_is_refused_by_its_name(bad):
    with pytest.raises(BadInput, match=f"^{next(iter(bad))} is "):
        from_vllm({"transport": "nixl"} | bad)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_every_form_gives_a_gpu_its_nics(tmp_path, encoding):
    (path := tmp_path / "my nics.JSON").write_text(
        json.dumps(TABLE, indent=1), encoding, newline="\r\n"
    )
    for given in (TABLE, json.dumps(TABLE), str(path), " mlx5_1,mlx5_2,"):
        assert nics.chosen(given, 1, None) == ["mlx5_1", "mlx5_2"]


@pytest.mark.parametrize(
    ("given", "message"),
    [(TABLE, "no NIC for GPU 2"), ("none.json", "cannot be read"), ("mlx5_9", "has mlx5_0, ")],
)
def test_nics_that_do_not_fit_are_refused(given, message):
    with pytest.raises(TransportError, match=message):
        nics.chosen(given, 2, None)


@pytest.mark.parametrize(
    ("variables", "listed"), [({}, "mlx5_1, mlx5_2"), ({"UCX_NET_DEVICES": "all"}, None)]
)
def test_nixl_is_given_the_nics_of_its_gpu(monkeypatch, caplog, variables, listed):
    nixl_double.Library(monkeypatch)
    os.environ.update(variables)
    given = {}
    monkeypatch.setattr(
        nixl_double.Agent,
        "create_backend",
        lambda agent, name, parameters: given.update(parameters),
    )
    with closing(
        make("nixl", "d", 0, print, print, nics=TABLE, device=1, **nixl_double.OPTIONS)
    ) as transport:
        transport.register([zeros(64)])
    assert given.get("device_list") == listed
    assert (
        "NET_DEVICES" not in given["engine_config"]
        if listed
        else "UCX_NET_DEVICES takes precedence" in caplog.text
    )


@pytest.mark.parametrize(
    ("variables", "listed"), [({}, "mlx5_1,mlx5_2"), ({"MC_FORCE_TCP": "1"}, "")]
)
def test_mooncake_is_given_its_nics_without_spaces(monkeypatch, variables, listed):
    os.environ.update(variables)
    initialize = mock.Mock()
    library = mock.Mock(TransferEngine=type("TransferEngine", (), {"initialize": initialize}))
    monkeypatch.setitem(sys.modules, "mooncake.engine", library)
    made = make("mooncake", "d", 0, print, print, nics=TABLE["1"], allow_all_interfaces=True)
    with closing(made), pytest.raises(TransportError, match="does not start"):
        made.register([zeros(64)])
    # With "tcp", Mooncake 0.3.15 would ignore those NICs.
    assert initialize.call_args.args[-2:] == ("rdma", listed)


def test_rdma_counters_are_in_words_of_four_bytes(tmp_path):
    (tmp_path / "infiniband/mlx5_1/ports/1/counters/port_rcv_data").write_text("25\n")
    assert [nics.traffic(is_sent)["mlx5_1 (RDMA)"] for is_sent in (False, True)] == [100, 0]


def test_a_transport_of_another_package_gets_the_settings_that_it_declares(monkeypatch):
    declared = transports.Properties(carried_options=("nics",), library_variables="MC_.*")
    monkeypatch.setattr(
        transports, "_load_entry_point", lambda name: mock.Mock(properties=declared)
    )
    os.environ["MC_SLICE_SIZE"] = "1"
    recipe = from_vllm({"transport": "mine", "device_name": "mlx5_0", "backends": ["UCX"]})
    assert recipe.options["options"] == {"nics": "mlx5_0"}
    assert recipe.warnings == [
        "kvpoll does not use backends: the option transport is mine, not nixl"
    ]


@pytest.mark.parametrize(
    "key",
    ["enable_cross_layers_blocks", "read_validation_timeout", "load_async", "proxy_port", "PATH"],
)
def test_a_key_that_the_built_in_ignores_gets_a_warning(key):
    recipe = recipes.of_vllm({key: False})
    assert recipe.options == recipes.of_vllm({}).options
    assert f"kvpoll does not use {key}: it has no such setting" in recipe.warnings


@pytest.mark.parametrize(
    "key",
    [
        "transprot",
        "hots",
        "Port",
        "secret",
        "token-file",
        "secret_path",
        "transport_options",
        "waiting_timeout",
        "nic",
    ],
)
def test_a_misspelt_or_misplaced_option_is_an_error(key):
    with pytest.raises(BadInput, match=f"unknown option '{key}'"):
        recipes.of_vllm({key: 1})
