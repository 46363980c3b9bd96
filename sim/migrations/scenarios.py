"""Converts the scenario files of earlier releases to the data of today's.

Formats 1 and 2 have no key ``format``. Format 1 also has two other kinds of file: a *model*, which
was the explorer's input, and a counterexample with a ``[schedule]`` of that model's moves.

Nothing here rejects a malformed scenario. It passes through unchanged, and its reader reports
the mistake with its line.
"""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from typing import Any, Final

from kvpoll.spec.protocol import base_of, changes_of
from kvpoll.spec.source import Source

Document = dict[str, Any]

TIMEOUT_BOUND_S: Final = 240.0
"""The only bound that format 2 put on a request that waits for a lost message: that of L1."""

BEFORE_FORMAT_5: Final = {
    "answers_take_pages": False,
    "router": {"check_interval_s": 0, "breaker_failures": 0},
}
"""Up to format 4, only prompts took pages, and the router took every engine for available."""

PAGES_BEFORE_FORMAT_6: Final = 4096
"""Up to format 5, the default pool had this many pages of any size."""

FAILING_WRITES: Final = ("write_fail", "write_partial", "write_unsettled")

RENAMED_CALLS: Final = {
    "_fail_unconfirmed_retry": "_use_overdue",
    "_end_announcement": "_request_overdue",
    r"_send_computed.*?(?= \+ |$)": "_check_device if pending",
}
"""Patterns of the calls in earlier orders, and today's text.

Before 0.5.0, each request polled the device in a call of its own. One call now serves them all, so
a later line may find none pending.
"""

CORRECTED_PROFILES: Final = {
    "before-sglang-24772": "sglang-0.5.23+set-up-overwrites-failed",
    "before-sglang-27028": "after-sglang-27028+pp_decision=consensus_good_only",
}
"""What these profile names meant in formats 1 and 2.

Each predicted more failures than SGLang's release has, and has been corrected since.
"""

FAULTS: Final = {
    "slowness": "slow_rank",
    "disconnect": "message_drop",
    "write_fail": "write_partial",
    "route_failure": "bootstrap_error",
    "http_error": "bootstrap_error",
    "answer_lost": "bootstrap_slow",
    "bootstrap_crash": "bootstrap_amnesia",
    "prefill_crash": "rank_crash",
    "decode_crash": "rank_crash",
}
"""Fault of a model -> the kind that does the same today, where the name has changed."""

MODEL_KEYS: Final[dict[str, dict[str, type]]] = {
    "transfer": {"prefill": list, "decode": list, "pages": int},
    "pipeline": {"stages": int},
    "group": {"pages": int},
    "rendezvous": {"prefill": int, "start": str},
}
"""Kind of model -> the keys that it needs."""

OPTIONAL_KEYS: Final = {
    "story": str,
    "exercises": list,
    "sometimes": list,
    "checked": bool,
    "writes": str,
    "dp_attention": bool,
    "register_attempts": int,
}
"""The keys that a model of any kind may have."""

REQUEST_KEYS: Final = {
    "rid": str,
    "room": int,
    "attempt": int,
    "when": str,
    "prefill": str,
    "decode": str,
}
"""The keys of a model's ``[[request]]``."""


def upgraded(source: Source, bundled: Path) -> Document:
    """Return the data of an earlier file, with the meaning of today's keys. Raises BadInput.

    bundled: the folder of the explorer's scenarios, which a counterexample may name as its model.
    """
    data = source.data if "format" in source.data else _in_format_3(source, bundled)
    if _records_failure(data) or data.get("order"):
        data = _with_writes_as_they_ended(data)
    if isinstance(data.get("order"), list):
        data = data | {"order": list(map(_with_todays_calls, data["order"]))}
    topology = data.get("topology", {})
    if not isinstance(topology, dict):
        return data
    if source.data.get("format", 0) < 5:
        topology = BEFORE_FORMAT_5 | topology
    shapes = {side: topology.get(side, {}) for side in ("prefill", "decode")}
    pools = {
        side: {"kv_pages": PAGES_BEFORE_FORMAT_6} | shape
        for side, shape in shapes.items()
        if isinstance(shape, dict)
    }
    return data | {"topology": topology | pools}


def _with_todays_calls(line: object) -> object:
    if isinstance(line, str):
        for pattern, today in RENAMED_CALLS.items():
            line = re.sub(pattern, today, line)
    return line


def _records_failure(data: Document) -> bool:
    return any(
        table.get("shows") or table.get("follows") or table.get("causes")
        for table in _tables(data, "expect")
    )


def _with_writes_as_they_ended(data: Document) -> Document:
    """Give each write fault the kind that does today what it did, so that a recorded run repeats.

    Up to format 5, ``late_s`` alone decided: a late write succeeded, and any other failed. A file
    that records nothing keeps its kinds, and now gets what they name.
    """
    before = _tables(data, "fault")
    faults = [_as_it_ended(table) for table in before]
    if faults == before:
        return data
    renamed = {
        f"fault:{old.get('kind')}": f"fault:{new.get('kind')}"
        for old, new in zip(before, faults, strict=True)
    }

    def with_new_marks(table: Document) -> Document:
        if not isinstance(table.get("marks"), list):
            return table
        return table | {"marks": [renamed.get(str(mark), mark) for mark in table["marks"]]}

    data = data | {"fault": faults}
    if expectations := _tables(data, "expect"):
        data["expect"] = list(map(with_new_marks, expectations))
    return data


def _as_it_ended(table: Document) -> Document:
    if table.get("kind") in FAILING_WRITES and table.get("late_s"):
        return _without(table, "places", "settle_s", "confirmed") | {"kind": "write_late"}
    if table.get("kind") == "write_late" and table.get("late_s") == 0:
        return {"places": 1.0, "settle_s": 0.0, **table, "kind": "write_partial"}
    return table


def _in_format_3(source: Source, bundled: Path) -> Document:
    data = source.data
    if "model" in data and "workload" not in data:
        return _from_model(source)
    if isinstance(data.get("schedule"), dict):
        data = _from_schedule(source, bundled)

    data = dict(data)
    if expectations := _tables(data, "expect"):
        data["expect"] = [_upgraded_expectation(table) for table in expectations]
    if faults := _tables(data, "fault"):
        data["fault"] = [_upgraded_fault(table) for table in faults]
    if profile := _former_meaning(data.get("profile")):
        data["profile"] = profile
    return _without_serials(data)


def _tables(data: Document, key: str) -> list[Document]:
    """Return the array of tables under a key. It is empty if the key has anything else."""
    value = data.get(key)
    if isinstance(value, list) and all(isinstance(table, dict) for table in value):
        return value
    return []


def _former_meaning(label: object) -> str | None:
    """Return today's label for what this one used to mean, or None if that has not changed."""
    name = base_of(str(label))
    if name not in CORRECTED_PROFILES:
        return None
    return ",".join([CORRECTED_PROFILES[name], *changes_of(str(label))])


def _without_serials(data: Document) -> Document:
    """Turn off the serial numbers of messages, if the file may depend on their absence.

    Up to format 2, simulated ranks noticed a lost message only if their connection broke. A file
    that records a failure, or brings a defect, may depend on that. An adapter brings its own
    setting.
    """
    if not _records_failure(data) and "defect" not in data:
        return data
    topology = data.get("topology", {})
    if not isinstance(topology, dict) or topology.get("adapter"):
        return data
    loses_messages = any(
        table.get("kind") in ("message_loss", "message_malformed")
        for table in _tables(data, "fault")
    )
    defaults = {"numbers_messages": False, "stall_s": TIMEOUT_BOUND_S if loses_messages else 0.0}
    return data | {"topology": defaults | topology}


def _upgraded_expectation(table: Document) -> Document:
    """Move an expectation's ``rules`` into the label of its profile.

    The name that the file has written becomes the ``label``, so that ``--profile`` still finds it.
    """
    corrected = _former_meaning(table.get("profile"))
    if corrected:
        table = {"label": table["profile"], **table, "profile": corrected}
    profile = table.get("profile")
    rules = table.get("rules")
    if not isinstance(rules, dict) or not isinstance(profile, str):
        return table
    # A label is NAME+CHANGE,CHANGE, and a corrected one already has a change.
    separator = "," if corrected else "+"
    changes = ",".join(f"{name}={value}" for name, value in rules.items())
    with_rules = f"{profile}{separator}{changes}".rstrip("+,")
    return {"label": profile, **_without(table, "rules"), "profile": with_rules}


def _upgraded_fault(table: Document) -> Document:
    """Replace ``queue`` and ``delta`` in a trigger on ``Queued`` by ``entered`` or ``left``."""
    trigger = table.get("trigger")
    if not isinstance(trigger, dict) or trigger.get("event") != "Queued":
        return table
    if "queue" not in trigger and "delta" not in trigger:
        return table
    direction = "left" if trigger.get("delta") == -1 else "entered"
    queue = trigger.get("queue", "num_*")
    return table | {"trigger": _without(trigger, "queue", "delta") | {direction: queue}}


def _without(table: Document, *keys: str) -> Document:
    return {key: value for key, value in table.items() if key not in keys}


# -- the explorer's files of format 1


def _from_schedule(source: Source, bundled: Path) -> Document:
    """Return a counterexample as the scenario of its model, under its profile.

    Today's simulator cannot execute its moves, so they are kept only as text, in the story.
    """
    data = source.data
    schedule = data["schedule"]
    forms = {"model": str, "moves": list, "cycle": list, "ends": str}
    source.require_forms(("schedule",), schedule, forms, ["model"])
    model_file = Source(_find_model(source, bundled))
    # A bundled model has become a scenario of the same name.
    scenario = _from_model(model_file) if "model" in model_file.data else model_file.data

    repeated_moves = [f"forever: {move}" for move in schedule.get("cycle", ())]
    moves = "; ".join([*schedule.get("moves", ()), *repeated_moves])
    document = _without(scenario, "expect")
    document["title"] = data.get("title", scenario["title"])
    document["story"] = f"{data.get('story', '')} Its moves were: {moves}."
    if expectations := _tables(data, "expect"):
        document["profile"] = _upgraded_expectation(expectations[0]).get("profile")
    return document


def _find_model(source: Source, bundled: Path) -> Path:
    """Return the file of the model that a counterexample names. Raises BadInput."""
    name = source.data["schedule"]["model"]
    model = Path(name)
    for path in (bundled / f"{model}.toml", model, Path(source.name).parent / model):
        if path.is_file():
            return path
    raise source.error(("schedule", "model"), f"there is no model {name!r}; correct its path")


def _from_model(source: Source) -> Document:
    """Return a model as a scenario with the same cluster, requests and fault budget."""
    _check_model(source)
    model = source.data["model"]
    requests = source.data["request"]
    # A request that waited for the end of the faults is a probe today.
    listed = [request for request in requests if request.get("when") != "healed"]
    arrivals = [
        {
            "at_s": round(1 + index / 100, 2),
            "input_tokens": 512,
            "output_tokens": 2,
            "room": request["room"],
        }
        for index, request in enumerate(listed)
    ]
    document = {"title": model["title"], "story": model.get("story", "")}
    if "register_attempts" in model:
        document["profile"] = f"reference+register_attempts={model['register_attempts']}"
    return document | {
        "topology": _topology_of(model, len(requests)),
        "workload": {"kind": "requests", "requests": arrivals},
        "timing": {"hostile_s": 20, "probes": len(requests) - len(listed)},
        "faults": _budget_of(model, source.data.get("faults", {})),
    }


def _check_model(source: Source) -> None:
    data = source.data
    forms = {"model": dict, "faults": dict, "request": tuple}
    source.require_forms((), data, forms, ["request"], "a model")
    model = data["model"]
    source.require_known(("model", "kind"), [str(model.get("kind"))], MODEL_KEYS, "kind of model")
    required = {"title": str, "kind": str, **MODEL_KEYS[model["kind"]]}
    source.require_forms(("model",), model, OPTIONAL_KEYS | required, required, "a model")
    faults = data.get("faults", {})
    source.require_forms(("faults",), faults, dict.fromkeys(faults, int))
    for index, request in enumerate(data["request"]):
        source.require_forms(("request", index), request, REQUEST_KEYS, ["room"], "a request")


def _budget_of(model: Document, faults: dict[str, int]) -> dict[str, int]:
    counts = Counter[str]()
    for kind, count in _without(faults, "total").items():
        counts[FAULTS.get(kind, kind)] += count
    budget = dict(counts)
    # A scenario may not allow more faults in total than its kinds add up to.
    budget["total"] = min(faults.get("total", counts.total()), counts.total())
    if model.get("start") == "late":
        budget["bootstrap_late"] = 1
    return budget


def _topology_of(model: Document, request_count: int) -> Document:
    pages = model.get("pages", request_count)
    prefill = {"kv_pages": pages, "rows": pages}
    decode = {"kv_pages": pages, "rows": pages}
    topology: Document = {"prefill": prefill, "decode": decode}
    match model["kind"]:
        case "transfer":
            prefill["count"] = len(model["prefill"])
            decode["count"] = len(model["decode"])
        case "pipeline":
            prefill["pp"] = model["stages"]
        case "group":  # Its decode ranks had to ask for the prefill DP rank of each request.
            decode["tp"] = 2
            prefill["dp"] = 2
            topology["load_balance"] = "total_requests"
        case "rendezvous":
            prefill["dp"] = model["prefill"]
            topology["dp_attention"] = model.get("dp_attention", True)
    return topology
