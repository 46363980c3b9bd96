"""Rewrites the first release's flags and arguments that are now spelled differently.

They stay out of --help.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvpoll.commands.options import Parser, folder_to_write
from kvpoll.commands.released.saved import saved
from kvpoll.spec.protocol import base_of, changes_of
from kvpoll.spec.source import BadInput

RENAMED: Final = {"explore": {"--max-states": "--states"}}

ARGUMENTS: Final = {
    "list": {"models": ["scenarios"], "rules": ["decisions", "numbers"]},
    "bench": {
        "step": ["steps"], "room": ["steps"], "explore": ["exploring"],
        "runtime": ["transfers", "handshakes", "watching", "costs"],
    },
}  # fmt: skip
"""Subcommand -> an old positional argument -> the words that replace it."""

TAKE_DEFECTS: Final = (
    "run",
    "campaign",
    "shrink",
    "explore",
    "validate",
    "list",
    "up",
    "diagram",
    "check",
)
TAKE_SPEC: Final = (*TAKE_DEFECTS, "reproduce", "serve")


def rewritten(verb: str, words: Sequence[str]) -> list[str]:
    """Translate a subcommand's arguments from the first release for the current parser.

    Raises BadInput.
    """
    rest = [_renamed(verb, word) for word in words]
    if verb in TAKE_SPEC:
        rest = _spec(verb, rest)
    if verb == "up":
        from kvpoll.commands.released import up

        rest = up.rewritten(rest)
    elif verb == "run":
        rest = _run(rest)
    elif verb == "explore":
        rest = _explore(rest)
    elif verb == "bench":
        rest = _bench(rest)
    replacements = ARGUMENTS.get(verb, {})
    return [new for word in rest for new in replacements.get(word, [word])]


def _renamed(verb: str, word: str) -> str:
    flag, equals, value = word.partition("=")
    return RENAMED.get(verb, {}).get(flag, flag) + equals + value


def _take(verb: str, words: list[str], flag: str) -> tuple[list[str], list[str]]:
    """The values of a flag, and the other words."""
    parser = Parser(prog=f"kvpoll {verb}", add_help=False)
    parser.add_argument(flag, action="append", default=[], dest="values")
    taken, rest = parser.parse_known_args(words)
    return taken.values, rest


def _spec(verb: str, words: list[str]) -> list[str]:
    """--spec FILE becomes the profile label, and the defect file, that express the file's edits."""
    paths, rest = _take(verb, words, "--spec")
    if not paths:
        return words
    from kvpoll.compat.spec_files import SpecFile

    spec = SpecFile(paths[-1])
    if spec.changes_bounds:
        fix = (
            "use `kvpoll.load(FILE)` in Python, "
            "or state your bound as an invariant of your own (--check)"
        )
        raise spec.source.error(
            ("bounds",), f"the command line cannot change the bounds of invariants; {fix}"
        )
    if all(converted == (name, "") for name, converted in spec.profiles.items()):
        return rest  # The file has no edits.
    names, rest = _take(verb, rest, "--profile")
    given = names[-1] if names else "reference"
    name = base_of(given)
    changes = ",".join(changes_of(given))
    label, defect = spec.profile(name)
    # The edits are translated for one profile, which must be known now.
    is_profile_unknown = verb == "reproduce" or len(names) > 1 or (verb == "validate" and not names)
    if is_profile_unknown or (defect and verb not in TAKE_DEFECTS):
        fix = (
            "`kvpoll convert` prints the options that replace it, "
            "and `kvpoll run` takes --spec with one --profile"
        )
        raise BadInput(
            f"--spec {paths[-1]}: an edited spec does not work with this command line; {fix}"
        )
    if changes:
        separator = "," if "+" in label else "+"
        label += separator + changes
    rest += ["--profile", label]
    if defect:
        rest += ["--defect", saved("spec", defect)]
    return rest


def _run(words: list[str]) -> list[str]:
    """Translate ``run --out DIR`` to --store (with --seeds) or --record (with --real)."""
    folders, rest = _take("run", words, "--out")
    if not folders:
        return words
    flags = {word.partition("=")[0] for word in rest}
    if not flags & {"--seeds", "--real"}:
        raise BadInput(
            "--out requires --seeds N or --real; for the trace of one run, use --record FILE"
        )
    folder = folder_to_write(Path(folders[-1]))
    if "--seeds" in flags:
        (folder / "results.jsonl").touch()
        return [*rest, "--store", str(folder)]
    return rest if "--record" in flags else [*rest, "--record", str(folder / "trace.jsonl")]


def _explore(words: list[str]) -> list[str]:
    """Drop --workers and --no-symmetry. The search has one thread and no symmetry reduction."""
    checkpoints, _ = _take("explore", words, "--checkpoint")
    if checkpoints:
        raise BadInput(
            "--checkpoint: a checkpoint holds states of the hand-written models, which are gone, "
            "so a search cannot be resumed; run it again with a higher --states or --memory. "
            "Your file is untouched"
        )
    _, rest = _take("explore", words, "--workers")
    return [word for word in rest if word != "--no-symmetry"]


def _bench(words: list[str]) -> list[str]:
    """Translate --only PART to a positional argument, and --docs [FILE] to --save."""
    parts, rest = _take("bench", words, "--only")
    if "--docs" in rest:
        place = rest.index("--docs")
        has_file = place + 1 < len(rest) and rest[place + 1].endswith(".md")
        if has_file and Path(rest[place + 1]).parts[-2:] != ("docs", "benchmarks.md"):
            raise BadInput(
                "--docs rewrites docs/benchmarks.md only; "
                "use --out FILE to keep the figures elsewhere"
            )
        rest[place] = "--save"
        if has_file:
            del rest[place + 1]
    return [*parts, *rest]
