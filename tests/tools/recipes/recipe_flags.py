"""Parses a recipe's flags with the engine's own parser."""

import argparse
import functools
import io
from contextlib import redirect_stderr

from tools.recipes.recipe_files import Server


def parse(
    parser: argparse.ArgumentParser, server: Server, *always: str
) -> tuple[argparse.Namespace, list[str]]:
    """Return the settings, and a warning for each flag that the engine itself rejects.

    A recipe pins its own release, and also has flags of Dynamo. Neither depends on the connector.
    """
    accepted = []
    warnings = []
    for words in server.arguments():
        if _accepts(parser, *words, *always):
            accepted += words
        else:
            warnings.append(f"{words[0]} is not checked: this release of the engine rejects it")
    with redirect_stderr(io.StringIO()):
        return parser.parse_args([*accepted, *always]), warnings


@functools.cache
def _accepts(parser: argparse.ArgumentParser, *words: str) -> bool:
    try:
        with redirect_stderr(io.StringIO()):
            parser.parse_args(list(words))
    except (SystemExit, ValueError, IndexError):  # The last is vLLM's, for a missing value.
        return False
    return True
