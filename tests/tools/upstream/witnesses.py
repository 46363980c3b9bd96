"""Writes spec/witnesses.toml from the recorded cases of upstream bugs: ``witnesses.py``."""

import json

import msgspec
from tools.upstream.known_bugs import BUGS, ROOT

from kvpoll.fuzzing.findings.finding import read_case
from kvpoll.fuzzing.given import Given

FILE = ROOT / "spec" / "witnesses.toml"
HEAD = """\
# Cases that have shown a bug of an engine. `kvpoll fuzz --against` plays them besides its sweep.
# tests/tools/upstream/witnesses.py writes this file from bugs.toml beside it, and from the findings in reports/results.
"""


def text():
    cases = {"SGLang": [], "vLLM": []}
    for bug in BUGS:
        if bug.witness:
            cases["vLLM" if bug.engine == "vllm" else "SGLang"].append(bug.witness)
    results = ROOT / "reports" / "results"
    for path in sorted([*results.glob("upstream/*.jsonl"), *results.glob("fuzz/*.jsonl")]):
        header = json.loads(path.read_text(encoding="utf-8").partition("\n")[0])
        case = read_case(path)
        if case.given == Given():
            cases["vLLM" if header.get("tested", "").startswith("vLLM") else "SGLang"].append(case)
    lines = [HEAD]
    for engine, recorded in cases.items():
        encoded = dict.fromkeys(msgspec.json.encode(case).decode() for case in recorded)
        lines += [f"{engine} = [", *(f"    '{case}'," for case in encoded), "]\n"]
    return "\n".join(lines)


if __name__ == "__main__":
    FILE.write_text(text(), encoding="utf-8")
