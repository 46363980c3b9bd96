"""Scenario, counterexample and explorer model files of earlier releases, as the data of today's
scenario files.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any, Final

from kvpoll.spec.protocol import base_of, changes_of
from kvpoll.spec.source import Source

Document = dict[str, Any]

FORMAT: Final = 3
"""The format of today's scenario files. The first two had no key ``format``."""

TIMEOUT_BOUND_S: Final = 240.0
"""The only bound that format 2 put on a request that waits for a lost message: that of L1."""

CORRECTED_PROFILES: Final = {
    "before-sglang-24772": "sglang-0.5.23+set-up-overwrites-failed",
    "before-sglang-27028": "after-sglang-27028+pp_decision=consensus_good_only",
}
"""Profiles that predicted more than SGLang's releases do, and what they stood for in files of the
first two formats.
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
REQUEST_KEYS: Final = {
    "rid": str,
    "room": int,
    "attempt": int,
    "when": str,
    "prefill": str,
    "decode": str,
}


def upgraded(source: Source, bundled: Path) -> Document:
    """The data of a scenario file in today's form. bundled: the folder of the explorer's scenarios.
    Raises BadInput.
    """
    data = source.data
    if "format" in data:
        if type(data["format"]) is not int or data["format"] != FORMAT:
            problem = (
                f"unknown scenario format {data['format']!r}; this kvpoll reads format = {FORMAT}"
            )
            raise source.error(("format",), f"{problem}, and older files without that key")
        return data
    if "model" in data and "workload" not in data:
        return _from_model(source)
    if isinstance(data.get("schedule"), dict):
        data = _from_schedule(source, bundled)
    changed = {
        key: upgrade
        for key, upgrade in (("expect", _expectation), ("fault", _fault))
        if _are_tables(data, key)
    }
    data = data | {key: [upgrade(each) for each in data[key]] for key, upgrade in changed.items()}
    return _without_serials(data | _released_profile(data))


def _released_profile(table: Document) -> Document:
    """The key ``profile`` of this table, if it names a profile that has been corrected since."""
    label = str(table.get("profile"))
    name = base_of(label)
    if name not in CORRECTED_PROFILES:
        return {}
    return {"profile": ",".join([CORRECTED_PROFILES[name], *changes_of(label)])}


def _without_serials(data: Document) -> Document:
    """Up to format 2, simulated ranks noticed a lost message only if their connection broke. A file
    that records a failure, or brings a defect, may depend on that, and keeps it. An adapter brings
    its own channels.
    """
    expected, faults = (data[key] if _are_tables(data, key) else () for key in ("expect", "fault"))
    records_failure = any(
        each.get("shows") or each.get("follows") or each.get("causes") for each in expected
    )
    topology = data.get("topology", {})
    if (
        (records_failure or "defect" in data)
        and isinstance(topology, dict)
        and not topology.get("adapter")
    ):
        loses = any(each.get("kind") in ("message_loss", "message_malformed") for each in faults)
        return data | {
            "topology": {"numbers_messages": False, "stall_s": TIMEOUT_BOUND_S * loses} | topology
        }
    return data


def _are_tables(data: Document, key: str) -> bool:
    return isinstance(data.get(key), list) and all(isinstance(each, dict) for each in data[key])


def _expectation(entry: Document) -> Document:
    """``rules`` become part of the profile's label. ``--profile`` still finds the expectation by
    its written name.
    """
    if released := _released_profile(entry):
        entry = {"label": entry["profile"]} | entry | released
    if not isinstance(entry.get("rules"), dict) or not isinstance(entry.get("profile"), str):
        return entry
    changes = ",".join(f"{name}={value}" for name, value in entry["rules"].items())
    profile = f"{entry['profile']}{',' if released else '+'}{changes}".rstrip("+,")
    rest = {key: value for key, value in entry.items() if key != "rules"}
    return {"label": entry["profile"], **rest, "profile": profile}


def _fault(entry: Document) -> Document:
    trigger = entry.get("trigger")
    if (
        not isinstance(trigger, dict)
        or trigger.get("event") != "Queued"
        or not trigger.keys() & {"queue", "delta"}
    ):
        return entry
    rest = {key: value for key, value in trigger.items() if key not in ("queue", "delta")}
    return entry | {
        "trigger": rest
        | {"left" if trigger.get("delta") == -1 else "entered": trigger.get("queue", "num_*")}
    }


def _from_schedule(source: Source, bundled: Path) -> Document:
    """A counterexample as the scenario of its model, under its profile. The moves are kept as text,
    in the story.
    """
    data, schedule = source.data, source.data["schedule"]
    source.require_forms(
        ("schedule",),
        schedule,
        {"model": str, "moves": list, "cycle": list, "ends": str},
        ["model"],
    )
    model = Path(schedule["model"])
    places = (bundled / f"{model}.toml", model, Path(source.name).parent / model)
    path = next((each for each in places if each.is_file()), None)
    if path is None:
        raise source.error(
            ("schedule", "model"), f"there is no model {schedule['model']!r}; correct its path"
        )
    cluster = Source(path)
    found = _from_model(cluster) if "model" in cluster.data else cluster.data
    moves = "; ".join(
        [*schedule.get("moves", ()), *(f"forever: {move}" for move in schedule.get("cycle", ()))]
    )
    own = {
        "title": data.get("title", found["title"]),
        "story": f"{data.get('story', '')} Its moves were: {moves}.",
    }
    profile = (
        {"profile": _expectation(data["expect"][0]).get("profile")}
        if _are_tables(data, "expect")
        else {}
    )
    return {key: value for key, value in found.items() if key != "expect"} | own | profile


def _from_model(source: Source) -> Document:
    """A model as a scenario with the same cluster, requests and fault budget."""
    data = source.data
    source.require_forms(
        (), data, {"model": dict, "faults": dict, "request": tuple}, ["request"], "a model"
    )
    head, requests = data["model"], data["request"]
    source.require_known(("model", "kind"), [str(head.get("kind"))], MODEL_KEYS, "kind of model")
    needed = {"title": str, "kind": str, **MODEL_KEYS[head["kind"]]}
    source.require_forms(("model",), head, OPTIONAL_KEYS | needed, needed, "a model")
    source.require_forms(
        ("faults",), data.get("faults", {}), dict.fromkeys(data.get("faults", {}), int)
    )
    for place, entry in enumerate(requests):
        source.require_forms(("request", place), entry, REQUEST_KEYS, ["room"], "a request")
    faults = Counter[str]()
    for kind, count in data.get("faults", {}).items():
        faults[FAULTS.get(kind, kind)] += count
    faults["total"] = min(faults.pop("total", faults.total()), faults.total())
    listed = [
        {
            "at_s": round(1 + place / 100, 2),
            "input_tokens": 512,
            "output_tokens": 2,
            "room": entry["room"],
        }
        for place, entry in enumerate(each for each in requests if each.get("when") != "healed")
    ]
    attempts = (
        {"profile": f"reference+register_attempts={head['register_attempts']}"}
        if "register_attempts" in head
        else {}
    )
    return {
        "title": head["title"],
        "story": head.get("story", ""),
        **attempts,
        "topology": _topology(head, len(requests)),
        "workload": {"kind": "requests", "requests": listed},
        "timing": {"hostile_s": 20, "probes": len(requests) - len(listed)},
        "faults": dict(faults) | ({"bootstrap_late": 1} if head.get("start") == "late" else {}),
    }


def _topology(head: Document, requests: int) -> Document:
    pages = head.get("pages", requests)
    topology: Document = {
        side: {"kv_pages": pages, "rows": pages} for side in ("prefill", "decode")
    }
    match head["kind"]:
        case "transfer":
            for side in ("prefill", "decode"):
                topology[side]["count"] = len(head[side])
        case "pipeline":
            topology["prefill"]["pp"] = head["stages"]
        case "group":  # its ranks had to ask for the DP rank of each request
            topology["decode"]["tp"] = topology["prefill"]["dp"] = 2
            topology["load_balance"] = "total_requests"
        case "rendezvous":
            topology["prefill"]["dp"] = head["prefill"]
            topology["dp_attention"] = head.get("dp_attention", True)
    return topology
