"""Lists the recipes of one engine that kvpoll would refuse: ``check_recipes.py ENGINE FOLDER``.

Only the connector of each recipe is changed. The exit status is 0 if all are accepted, 1 if some
are refused or unreadable, 2 for bad arguments, and 3 if there is no recipe for this engine.
"""

import logging
import os
import sys
from collections import Counter, defaultdict
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from unittest.mock import patch

from tools.recipes.recipe_files import Server, deployments

from kvpoll.runtime import transports
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.source import BadInput

PROGRESS_FILES = 200
NOTHING_CHECKED = 3


def check_deployment(engine: str, servers: list[Server]) -> set[str]:
    """Return the warnings of a prefill and a decode server. Raises BadInput."""
    checks = import_module(f"tools.recipes.recipes_on_{engine}")
    protocol = load()
    warnings = set()
    for server in servers:
        with patch.dict(os.environ, server.environment, clear=True):
            options, own_warnings = checks.check_server(server)
        # An endpoint makes these two checks when it starts.
        transports.checked(options["transport"], options.get("options", {}))
        protocol.changed(protocol.profile(REFERENCE), values=options["numbers"])
        warnings.update(own_warnings)
    prefill, decode = map(checks.traits, servers)
    for name in sorted(prefill.keys() & decode.keys()):
        if prefill[name] != decode[name]:
            raise BadInput(f"each request fails, because the servers differ in {name}")
    return warnings


def check_files(engine: str, paths: list[Path]) -> int:
    """Print the report, and return the exit status.

    A file with several deployments is one recipe, which is accepted only if all of them are.
    """
    accepted = 0
    refused = defaultdict(list)
    warnings = Counter()
    for number, path in enumerate(paths):
        if number % PROGRESS_FILES == 0:
            print(f"{engine}: file {number + 1} of {len(paths)}", file=sys.stderr)
        try:
            results = [check_deployment(engine, servers) for servers in deployments(path, engine)]
        except BadInput as error:
            refused[str(error)].append(path)
            continue
        if results:
            accepted += 1
            warnings.update(sorted(set.union(*results)))
    for warning, count in warnings.most_common():
        print(f"Warning in {count}: {warning}")
    for cause, files in sorted(refused.items(), key=lambda item: -len(item[1])):
        print(f"\nRefused, {len(files)}: {cause}")
        print(*(f"    {path}" for path in files), sep="\n")
    refusals = sum(map(len, refused.values()))
    if not accepted and not refusals:
        print(
            f"{engine}: nothing was checked. None of the {len(paths)} YAML files is a recipe of "
            "srt-slurm with a prefill and a decode server of this engine."
        )
        return NOTHING_CHECKED
    print(
        f"\n{engine} {version(engine)}: {accepted} of {accepted + refusals} recipes are accepted.\n"
    )
    return 1 if refusals else 0


def main(engine: str, folder: str) -> int:
    root = Path(folder).expanduser()
    paths = []
    if root.is_file():
        paths = [root]
    elif folder:
        paths = sorted(path for path in root.rglob("*") if path.suffix.lower() in (".yaml", ".yml"))
    if not paths:
        print(
            f"{folder!r} has no YAML files; run make check-recipes RECIPES=FOLDER", file=sys.stderr
        )
        return 2
    return check_files(engine, paths)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # The engines log their own advice for each recipe.
    sys.exit(main(*sys.argv[1:]))
