"""Describes the public interface of the importable kvpoll as JSON, and compares two such
descriptions.

`pin.py` stores the description of a release; `test_released_interface.py` compares today's with
that of the last one. When something becomes public, add it to the tables below.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import enum
import functools
import inspect
import io
import json
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any, is_typeddict
from unittest import mock

import requests
from support import processes

import kvpoll
from kvpoll.cli import main

Json = dict[str, Any]

PUBLIC = {
    "kvpoll": "__version__",
    "kvpoll.cli": "main",
    "kvpoll.engines.identity": "STAMPED Weights weights_digest",
    "kvpoll.judge": "*",
    "kvpoll.proof": "*",
    "kvpoll.reports": "*",
    "kvpoll.runtime": "*",
    "kvpoll.runtime.logs": "to_json stop",
    "kvpoll.runtime.transports": "NAMES Properties make allocate",
    "kvpoll.runtime.transports.interface": "Caps Copies Death Progress Region Tag Transport TransportError Wake",
    "kvpoll.runtime.transports.shm": "*",
    "kvpoll.runtime.transports.tcp": "TcpTransport",
    "kvpoll.sim": "*",
    "kvpoll.sim.hooks": "*",
    "kvpoll.spec.invariants": "*",
    "kvpoll.spec.protocol": "load Profile Protocol",
    "kvpoll.spec.source": "BadInput",
    "kvpoll.spec.trace": "EVENTS Stream decode encode read_header read_trace",
    "kvpoll.spec.vocabulary": "Action Fact Incarnation",
    "kvpoll.statemachine": "*",
    "kvpoll.statemachine.agreement": "Decision Report decide_bootstrap decide_transfer free_in_group merge_by_request",
    "kvpoll.statemachine.view": "as_transitions",
    "kvpoll.testing": "*",
    "kvpoll.fuzzing.api": """
        fuzz replay schedulers_over without_schedulers vllm_connector Case Finding Report configured Connector Cache
        Proxy Call Site Port Transfer OwnEngine Server Memory EngineCluster Job Node Topology
    """,
    "kvpoll.fuzzing.case": "Abort Case Engine Fault Request Topology Wait",
    "kvpoll.testing.sglang_recorder": "recording",
    "kvpoll.testing.strategies": "*",
}
"""Public names by module; "*" stands for the module's `__all__`."""

INTERNAL = {
    "Endpoint": "contained do do_later dp_attention freed note_dropped note_missing_digest over pace polled "
    "last_problem refuse_own_thread report_health side",
    "Transfer": "__init__ give_back has_expected_payload move refuse",
    "Protocol": "__init__",
    "Profile": "__init__",
    **dict.fromkeys(
        ("ExploreResult", "Outcome", "RunResult", "Scenario", "ShrinkResult"), "__init__"
    ),
    **dict.fromkeys(("Hooks", "Job", "Message", "Write"), "__init__"),
}
"""Members without an underscore, and constructors, that only kvpoll itself calls; also in
subclasses.
"""

ATTRIBUTES = {
    "endpoint": "callback_errors epoch metrics name node pool settings transfers violations",
    "metrics": "registry text",
    "transfer": "endpoint on_pages_reusable on_poll pair rid",
    "prefill transfer": "wanted wanted_by_group",
    "server": "address epoch host port",
    "run": "outcome",
    "outcome": "causes coverage requests succeeded ttft_s unfired",
    "violation": "evidence invariant name node sentence t text times",
    "explore": "counterexamples",
    "counterexample": "steps violation",
    "shrink": "after before",
    "size": "requests",
}
"""Documented attributes that only instances have."""

CAUSES = """
    aborted aborted_by_decode admission_timeout allocation_failed bad_address bad_room bootstrap_timeout client_left
    connection_refused declined decode_lost dp_conflict endpoint_closed endpoint_draining engine_crashed illegal_fact
    internal_error layout_mismatch never_opened not_computed page_count_mismatch page_in_use prefill_lost
    prompt_too_long room_in_use room_lost too_many_rooms transfer_error transfer_timeout
    waiting_timeout epoch_conflict memory_quarantined recompute_failed request_timeout wrong_secret wrong_version
    blocks_quarantined first_token_appended inputs_missing bad_request not_served
    room_ambiguous
"""
"""Failure causes: the part of `transfer.failure` before the first colon.

Those that the code assembles, such as topology_mismatch, are only checked by provoking them.
"""

SUBCOMMANDS = """
    bench demo doctor explore fuzz list prove replay reproduce run serve shrink up validate view
    convert diagram
"""

TUNABLE = {"--states", "--memory"}
"""Flags whose default is a resource limit, which may change."""

COMMANDS = {
    "list": "list",
    "reproduce": "reproduce sglang-24772",
    "run": "run sglang-24772 --profile before-sglang-24772 --record trace.jsonl",
    "run --seeds": "run sglang-24772 --profile before-sglang-24772 --seeds 1 --jobs 1",
    "replay": "replay trace.jsonl",
    "validate": "validate trace.jsonl --profile after-sglang-24772",
    "explore": "explore one-room-small --profile before-sglang-24772 --states 1000",
    "shrink": "shrink sglang-24772 --profile before-sglang-24772",
    "prove": "prove --defect pages-reused-at-once",
    "doctor": "doctor",
    "view": "view trace.jsonl --out trace.html",
}
"""Commands whose `--json` output is described. They run in this order, in one directory."""

KEYED_BY_DATA = {
    "broken", "coverage", "exempted", "failed_by_first_cause", "marks", "parameters", "peer_versions", "relaxed",
    "trigger", "unchecked", "unjudged",
}  # fmt: skip
"""JSON objects whose keys are results, not field names."""


def take() -> Json:
    """The whole description. Writes scratch files to the current directory."""
    return {name: part() for name, part in PARTS.items()}


# --- Python ---------------------------------------------------------------------------------------


def python_api() -> Json:
    found = {}
    for module_name, names in PUBLIC.items():
        module = import_module(module_name)
        for name in module.__all__ if names == "*" else names.split():
            if hasattr(module, name):
                found[f"{module_name}.{name}"] = describe(getattr(module, name))
    return found


def returned() -> Json:
    """The methods of each class that a public function or method is declared to return.

    That includes what the methods of those classes return. A class is listed by its name alone,
    since its module is private.
    """
    public = [
        getattr(module, name)
        for module, names in ((import_module(name), names) for name, names in PUBLIC.items())
        for name in (module.__all__ if names == "*" else names.split())
        if hasattr(module, name)
    ]
    reached = list(public)
    found = {}
    for thing in reached:
        for kind in _returned_by(thing):
            if not any(kind is known for known in reached):
                reached.append(kind)
                for name, method in _methods(kind).items():
                    found[f"{kind.__name__}.{name}"] = describe(method)
    return found


def _methods(kind: type) -> dict[str, Any]:
    internal = {name for base in kind.__mro__ for name in INTERNAL.get(base.__name__, "").split()}
    members = dict(inspect.getmembers(kind, inspect.isfunction))
    return {name: members[name] for name in members if name[0] != "_" and name not in internal}


def _returned_by(thing: Any) -> Iterator[type]:
    functions = _methods(thing).values() if inspect.isclass(thing) else [thing]
    for function in map(inspect.unwrap, filter(inspect.isfunction, functions)):
        for word in re.findall(r"\w+", str(function.__annotations__.get("return", ""))):
            kind = function.__globals__.get(word)
            if inspect.isclass(kind) and kind.__module__.startswith("kvpoll."):
                yield kind


def watcher() -> Json:
    """The names by which operators' scripts read the watcher's results."""
    findings = import_module("kvpoll.engines.watch.checks.findings")
    kinds = [*vars(findings).values(), *findings.BY_MISREAD.values()]
    return {
        "kinds": {kind.name: kind.harm for kind in kinds if isinstance(kind, findings.Kind)},
        "metrics": sorted(import_module("kvpoll.engines.watch.recorder.vllm_metrics").HELP),
    }


def trace_events() -> Json:
    return {
        name: describe(event) for name, event in import_module("kvpoll.spec.trace").EVENTS.items()
    }


def evidence() -> Json:
    """The fields of each kind of evidence. A kind is the name of its class."""
    import_module("kvpoll.spec.invariants")
    kinds = import_module("kvpoll.spec.evidence.rendering").KINDS
    return {
        name: sorted(kind.__struct_fields__)
        for name, kind in sorted(kinds.items())
        if kind.__module__.startswith("kvpoll.")
    }


def results() -> Json:
    """The attributes of what `kvpoll.sim` returns."""
    from kvpoll import sim

    run = sim.run("sglang-24772", profile="before-sglang-24772")
    explored, shrunk = (
        sim.explore("one-room-small", profile="before-sglang-24772", states=1000),
        sim.shrink(run),
    )
    found = {
        "run": run, "outcome": run.outcome, "violation": run.violations[0], "explore": explored,
        "counterexample": explored.counterexamples[0], "shrink": shrunk, "size": shrunk.after,
    }  # fmt: skip
    return {kind: _attributes(instance, kind) for kind, instance in found.items()}


def pytest_settings() -> Json:
    """The ini keys and flags of the pytest plugin, with their types and defaults."""
    parser = mock.Mock()
    import_module("kvpoll.testing.plugin").pytest_addoption(parser)
    return {
        call.args[0]: {"type": str(call.kwargs.get("type")), "default": call.kwargs.get("default")}
        for call in parser.addini.call_args_list + parser.addoption.call_args_list
    }


def describe(thing: Any) -> Json:
    """The parameters of a function, or the members of a class; of anything else only
    its existence.
    """
    if not inspect.isclass(thing):
        return (
            {"parameters": parameters(thing)}
            if inspect.isroutine(thing) and callable(thing)
            else {}
        )
    if issubclass(thing, enum.Enum):
        return {"values": {member.name: member.value for member in thing}}
    if is_typeddict(thing):
        return {"keys": sorted(thing.__annotations__)}
    if issubclass(thing, BaseException):
        return {"bases": [base.__name__ for base in thing.__mro__[1:]]}
    ours = [base for base in thing.__mro__ if base.__module__.startswith("kvpoll")]
    internal = {name for base in ours for name in INTERNAL.get(base.__name__, "").split()}
    names = {
        name
        for base in ours
        for name in vars(base)
        if re.fullmatch(r"[^_].*|__(enter|exit|call|iter)__", name)
    }
    members = {
        name: describe(getattr(thing, name))
        for name in sorted(names - internal)
        if name[:5] != "test_"
    }
    is_constructed = "__init__" not in internal and not getattr(thing, "_is_protocol", False)
    return {"members": members} | ({"parameters": parameters(thing)} if is_constructed else {})


def parameters(function: Any) -> list[str]:
    """Each parameter as "name", "name=default" or "name=..."; "*" precedes those that are
    keyword-only.
    """
    found = []
    for each in inspect.signature(function).parameters.values():
        if each.kind is each.KEYWORD_ONLY and not any(name.startswith("*") for name in found):
            found.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        default = (
            repr(each.default)
            if type(each.default) in (bool, int, float) or isinstance(each.default, str)
            else "..."
        )
        found.append(stars + each.name + ("" if each.default is each.empty else f"={default}"))
    return found


# --- command line ---------------------------------------------------------------------------------


def run_json(*words: str) -> tuple[int, Any]:
    """Run `kvpoll ... --json` in this process. Returns the exit status and the printed object, if
    any.
    """
    with contextlib.redirect_stdout(io.StringIO()) as out:
        status = main([*words, "--json"])
    return status, json.loads(out.getvalue() or "null")


def flags() -> Json:
    found = {}
    for name in SUBCOMMANDS.split():
        with mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help:
            with contextlib.suppress(SystemExit):
                main([name, "--help"])
            if print_help.called:
                found[name] = _flags_of(print_help.call_args.args[0])
    return found


def _flags_of(parser: argparse.ArgumentParser) -> Json:
    found: Json = {}
    positionals = [action for action in parser._actions if not action.option_strings]
    for action in parser._actions:
        for flag in action.option_strings or [f"argument {positionals.index(action) + 1}"]:
            found[flag] = {"values": str(1 if action.nargs is None else action.nargs)}
            if action.choices:
                found[flag]["choices"] = sorted(action.choices)
            if (
                type(action.default) in (int, float, str)
                and action.dest != "help"
                and flag not in TUNABLE
            ):
                found[flag]["default"] = action.default
    is_required = [action.required and action.nargs != "*" for action in parser._actions]
    return found | {"required": sum(is_required)}


def json_keys() -> Json:
    found = {}
    for name, line in COMMANDS.items():
        status, printed = run_json(*line.split())
        found[name] = {"keys": sorted(set(_paths(printed)))} | (
            {} if name == "doctor" else {"status": status}
        )
    with processes.Process(processes.kvpoll("serve", "--port", 0, "--json")) as server:
        found["serve"] = {"keys": sorted(_paths(json.loads(server.read_line())))}
    return found


def _paths(value: Any, path: str = "") -> Iterator[str]:
    """Every key of a JSON value, with the type of its value where that is not null:
    "faults[].fired: boolean".
    """
    if isinstance(value, dict):
        is_data = path.rpartition(".")[2] in KEYED_BY_DATA
        for key, inner in value.items():
            below = f"{path}.{'*' if is_data else key}".lstrip(".")
            yield below
            yield from _paths(inner, below)
    elif isinstance(value, list):
        for inner in value:
            yield from _paths(inner, f"{path}[]") if isinstance(inner, dict) else ()
    elif value is not None and not path.startswith("findings"):
        # which of doctor's values are null depends on the host
        yield f"{path}: " + {bool: "boolean", str: "string"}.get(type(value), "number")


def names() -> Json:
    """What flags, settings, scenario files and defect files refer to by name."""
    listed = run_json("list")[1]
    found: Json = {
        part: [each["name"] for each in listed[part]]
        for part in ("scenarios", "profiles", "defects", "numbers")
    }
    return found | {
        "invariants": [each["id"] for each in listed["invariants"]],
        "decisions": {each["name"]: each["answers"] for each in listed["decisions"]},
        "faults": {
            each["kind"]: [given.split("=")[0] for given in each["parameters"]]
            for each in listed["faults"]
        },
    }


def scenario_keys() -> Json:
    """The keys that each table of a scenario file accepts, as the loader checks them for the
    bundled scenarios.
    """
    from kvpoll import sim
    from kvpoll.sim.inputs.scenario_workload import WORKLOADS
    from kvpoll.spec.protocol import load
    from kvpoll.spec.source import Source

    protocol, tables = load(), {f"workload {kind}": set(keys) for kind, keys in WORKLOADS.items()}
    with mock.patch.object(
        Source, "require_forms", autospec=True, side_effect=Source.require_forms
    ) as checked:
        for path in sorted(Path(sim.__path__[0], "scenarios").rglob("*.toml")):
            sim.load_scenario(path, protocol)
    for _, place, _, forms, *_ in (call.args for call in checked.call_args_list):
        table = ".".join(part for part in place if isinstance(part, str))
        tables.setdefault(re.sub(r"^defect\.[^.]+", "defect", table) or "top level", set()).update(
            forms
        )
    return {table: sorted(keys) for table, keys in sorted(tables.items())}


# --- engines, transports and packaging ------------------------------------------------------------


def integration() -> Json:
    from kvpoll.engines import options
    from kvpoll.engines.sglang import plugin as sglang_plugin
    from kvpoll.runtime import transports

    package = Path(kvpoll.__file__).parent
    project = tomllib.loads((package.parents[1] / "pyproject.toml").read_text(encoding="utf-8"))[
        "project"
    ]
    source = package / "engines/vllm/connector.py"
    vllm = ast.parse(source.read_text(encoding="utf-8"))  # it cannot be imported without vLLM
    bound = (node for node in ast.walk(vllm) if isinstance(node, ast.ClassDef | ast.alias))
    return {
        "engine options": sorted(options.OPTIONS),
        "vllm connector": [name for node in bound if (name := node.name) == "KvpollConnector"],
        "sglang backend": sglang_plugin.BACKEND,
        "environment": sorted({text for text in _strings() if re.fullmatch(r"KVPOLL_([A-Z]+|API_KEY|LIMIT_SCALE)", text)}),
        "transport options": {name: transports._options(transports._class(name)) for name in transports.NAMES},
        "extras": sorted(project["optional-dependencies"]),
        "entry points": {group: sorted(each) for group, each in {"scripts": project["scripts"], **project["entry-points"]}.items()},
    }  # fmt: skip


def failure_causes() -> list[str]:
    """The known causes that the code or the protocol tables still name. `programs/failures.py`
    provokes some of them.
    """
    tables = (Path(import_module("kvpoll.spec").__path__[0]) / "protocol.toml").read_text(
        encoding="utf-8"
    )
    named = {text.partition(":")[0] for text in _strings()} | set(
        re.findall(r"because (\w+)", tables)
    )
    return sorted(named & set(CAUSES.split()))


@functools.cache
def _strings() -> set[str]:
    """Every string literal in the package."""
    folders = [
        Path(kvpoll.__path__[0], each.name)
        for each in pkgutil.iter_modules(kvpoll.__path__)
        if each.ispkg
    ]
    paths = [path for folder in folders for path in folder.rglob("*.py")]
    # Python has cached the compiled modules, which are much quicker to read than their source is to
    # parse.
    constants = [SourceFileLoader(path.stem, str(path)).get_code(path.stem) for path in paths]
    for constant in constants:
        if isinstance(constant, CodeType):
            constants += constant.co_consts
        elif isinstance(constant, tuple | frozenset):
            constants += constant
    return {constant for constant in constants if isinstance(constant, str)}


# --- running endpoints and the bootstrap server ---------------------------------------------------

LIMIT_S = 60
RANK = "prefill_dp_rank=0&prefill_cp_rank=0&target_tp_rank=0&target_pp_rank=0"
REGISTRATION = {
    "rank_ip": "127.0.0.1", "rank_port": 9, "page_size": 4, "kv_cache_dtype": "auto", "process_epoch": 1,
    **{f"{kind}_size": 1 for kind in ("attn_tp", "attn_cp", "attn_dp", "pp", "system_dp")},
    **{f"{kind}_rank": 0 for kind in ("attn_tp", "attn_cp", "attn_dp", "pp", "system_dp")},
}  # fmt: skip
ROUTES = (
    ("PUT /route", "", REGISTRATION),
    ("GET /health", "", None),
    ("GET /ready", "", None),
    ("GET /route", RANK, None),
    ("GET /route", RANK.replace("0", "-1"), None),
    ("POST /register_dp_rank", "", {"bootstrap_room": 7, "dp_rank": 0}),
    ("POST /query_dp_ranks", "", {"bootstrap_rooms": [7]}),
    ("GET /metrics", "", None),
    ("DELETE /route", f"{RANK}&process_epoch=1", None),
)  # fmt: skip
"""Requests to a bootstrap server, in order: route, query string, JSON body."""


def http_routes() -> Json:
    from kvpoll.runtime import BootstrapServer
    from kvpoll.spec.protocol import load

    found: Json = {}
    with (
        BootstrapServer(load(), load().profile("reference"), port=0, token="t") as server,
        requests.Session() as http,
    ):
        http.trust_env, http.headers["Authorization"] = False, "Bearer t"
        for route, query, body in ROUTES:
            method, path = route.split()
            answer = http.request(
                method, f"http://{server.address}{path}?{query}", json=body, timeout=LIMIT_S
            )
            found[f"{route}?{query}".rstrip("?")] = described = {"status": answer.status_code}
            if "json" in answer.headers["Content-Type"]:
                described["keys"] = sorted(_paths(answer.json()))
            elif path == "/metrics":
                described["metrics"] = _metrics(answer.text)
    return found


def endpoints() -> Json:
    """Attributes, health keys and metrics of both endpoints after one transfer."""
    from kvpoll.runtime import (
        BootstrapServer,
        DecodeEndpoint,
        KVPoll,
        Layout,
        PrefillEndpoint,
        Settings,
    )
    from kvpoll.spec.protocol import load

    layout = Layout(
        layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="test"
    )
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        PrefillEndpoint(Settings(layout, bootstrap=server.address)) as prefill,
        DecodeEndpoint(Settings(layout, skip_checks=["prompt"])) as decode,
    ):
        prefill.wait_registered(LIMIT_S)
        source, target = prefill.admit(1), decode.admit(1, server.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0])
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([0], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        found: Json = {
            "server": _attributes(server, "server"),
            "metrics_port": _admin_routes(decode),
        }
        for side, endpoint, transfer in (("prefill", prefill, source), ("decode", decode, target)):
            found[side] = {
                "attributes": _attributes(endpoint, "endpoint")
                + _attributes(endpoint.metrics, "metrics"),
                "transfer": _attributes(transfer, "transfer")
                + _attributes(transfer, f"{side} transfer"),
                "health": sorted(_paths(endpoint.health())),
                "metrics": _metrics(endpoint.metrics.text().decode()),
            }
    return found


def _admin_routes(endpoint: Any) -> Json:
    """What the option `metrics_port` serves. No page waits for the peer that is declared dead,
    hence its 404.
    """
    from kvpoll.runtime.operations.admin import Admin

    found, bodies = (
        {},
        {
            "GET /metrics": None,
            "GET /health": None,
            "POST /declare_dead": {"engine": "e", "epoch": 1},
        },
    )
    with contextlib.closing(Admin([endpoint], "t", 0)) as admin, requests.Session() as http:
        http.trust_env, http.headers["Authorization"] = False, "Bearer t"
        for route, body in bodies.items():
            method, path = route.split()
            answer = http.request(
                method, f"http://127.0.0.1:{admin.port}{path}", json=body, timeout=LIMIT_S
            )
            is_json = "json" in answer.headers["Content-Type"]
            found[route] = {
                "status": answer.status_code,
                "keys": sorted(answer.json()) if is_json else [],
            }
    return found


def _attributes(instance: Any, kind: str) -> list[str]:
    return [name for name in ATTRIBUTES.get(kind, "").split() if hasattr(instance, name)]


def _metrics(text: str) -> Json:
    from prometheus_client.parser import text_string_to_metric_families

    return {
        family.name: {
            "type": family.type,
            "labels": sorted({key for each in family.samples for key in each.labels}),
        }
        for family in text_string_to_metric_families(text)
        if not family.name.endswith("_created")
    }


PARTS = {
    part.__name__: part
    for part in (
        python_api, returned, watcher, trace_events, evidence, results, pytest_settings, flags, json_keys,
        names, scenario_keys, integration, failure_causes, http_routes, endpoints,
    )
}  # fmt: skip


# --- comparison -----------------------------------------------------------------------------------


def breaks(released: Any, today: Any, path: str = "") -> list[str]:
    """What a program written against `released` would miss in `today`. Additions are allowed."""
    if isinstance(released, dict) and isinstance(today, dict):
        found = []
        for key, value in released.items():
            if key not in today:
                found.append(f"{path}/{key} is gone")
            elif key == "parameters":
                found += [f"{path}: {problem}" for problem in _signature_breaks(value, today[key])]
            else:
                found += breaks(value, today[key], f"{path}/{key}")
        return found
    if isinstance(released, list) and isinstance(today, list):
        return [f"{path}: {item} is gone" for item in released if item not in today]
    return [] if released == today else [f"{path} was {released!r} and is {today!r}"]


def _signature_breaks(released: list[str], today: list[str]) -> Iterator[str]:
    old, new = _parsed(released), _parsed(today)
    for name, (position, default) in old.items():
        if name not in new:
            yield f"parameter {name} is gone"
        elif position is not None and new[name][0] != position:
            yield f"parameter {name} is no longer at position {position}"
        elif default and (not new[name][1] or default not in ("...", new[name][1])):
            yield f"parameter {name} no longer defaults to {default}"
    for name, (_, default) in new.items():
        if name not in old and not default and not name.startswith("*"):
            yield f"new parameter {name} has no default"


def _parsed(signature: list[str]) -> dict[str, tuple[int | None, str]]:
    """Position (None if keyword-only) and default ("" if required) of each parameter."""
    positional = next(
        (index for index, each in enumerate(signature) if each.startswith("*")), len(signature)
    )
    parts = ((index, *each.partition("=")) for index, each in enumerate(signature) if each != "*")
    return {
        name: (index if index < positional else None, default) for index, name, _, default in parts
    }
