"""``python -m confirm ENGINE RESULTS [DEPLOYMENT or CONNECTOR ...]`` compares each answer with a
single server's.

It fails if a control or a request to kvpoll is not served correctly, or if a finding does not show.
"""

import asyncio
import json
import sys
import tempfile
from collections import Counter
from importlib import import_module
from pathlib import Path

from tools.confirm import CONTROL, COUNT

from kvpoll.harness.servers.server import running


async def counted(probe, pair, single, references):
    counts = Counter(right=0, wrong=0, failed=0)
    answers = {tuple(prompt): got async for prompt, got in probe(pair)}
    new = [prompt for prompt in answers if prompt not in references]
    references.update(
        zip(new, await asyncio.gather(*(single.complete(each, COUNT) for each in new)), strict=True)
    )
    for prompt, got in answers.items():
        wanted = pair.tokens(references[prompt])
        counts["failed" if isinstance(got, str) else "right" if got == wanted else "wrong"] += 1
        if isinstance(got, str):
            print(f"    {got[:160]}", flush=True)
    return counts


def rows(deployment, connectors, folder):
    deployment.make(model := folder / "model")
    references = {}
    with running(deployment.single(model, folder)) as single:
        for connector in connectors:
            print(f"starting servers with {connector}; their logs are in {folder}", flush=True)
            (logs := folder / connector).mkdir()
            with running(deployment.pair(model, logs, connector)) as pair:
                for title, probe in deployment.probes[connector].items():
                    yield connector, title, asyncio.run(counted(probe, pair, single, references))


def main(engine, results, *chosen):
    module, path, is_ok = import_module(f"tools.confirm.on_{engine}"), Path(results), True
    shown = Counter()
    for name, deployment in module.DEPLOYMENTS.items():
        if connectors := [
            each for each in deployment.probes if not chosen or {name, each} & {*chosen}
        ]:
            for connector, title, counts in rows(
                deployment, connectors, Path(tempfile.mkdtemp(prefix="confirm-"))
            ):
                print(f"  {title}: {dict(counts)}", flush=True)
                found = json.loads(path.read_text()) if path.exists() else {}
                found.setdefault(f"{module.TITLE}, {name}", {}).setdefault(title, {})[connector] = (
                    counts
                )
                path.write_text(json.dumps(found, indent=1) + "\n")
                if title != CONTROL and connector != "kvpoll":
                    shown[title] += counts["wrong"] + counts["failed"]
                else:
                    is_ok &= counts["right"] == counts.total()
    for title in (missing := [title for title, count in shown.items() if not count]):
        print(f"not confirmed with these connectors: {title}")
    return bool(missing) or not is_ok


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
