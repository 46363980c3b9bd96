"""The engine flags and request fields that a user gives.

Every case of a search has them, and so does every finding.
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NoReturn

import msgspec

from kvpoll.spec.source import BadInput, nearest

Flags = str | Sequence[str]

SIZES: Final = {
    "tp": ("--tensor-parallel-size", "-tp", "--tp-size", "--tp"),
    "pp": ("--pipeline-parallel-size", "-pp", "--pp-size", "--pp"),
    "dp": ("--data-parallel-size", "-dp", "--dp-size", "--dp", "--attn-dp-size"),
}
"""The flags of both engines that fix a size of the generated topologies."""

DP_ATTENTION: Final = frozenset({"--enable-dp-attention", "--attn-dp-size"})
"""With one of these, SGLang's TP size counts the ranks of all DP groups."""

CONTEXT: Final = ("--max-model-len", "--context-length")
CONTEXT_MIN: Final = 64

_FLAG: Final = re.compile(r"--?[A-Za-z]")

_PLAIN: Final = re.compile(r"[\w-]*|[\d.e+-]+")
"""A word or a number: it has no slash and no dotted name."""

_LOADS: Final = re.compile(
    r"(?<!pro)file|path|dir(?!ect(?!or))|folder|cls|class|module|plugin|processor|"
    r"(?<!de)(?<!en)code|^--config"
)
"""The words in a flag or field that makes an engine load a file or code."""


class Given(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What the user has given.

    * prefill_flags, decode_flags: the words of a command line.
    * fields: a JSON object, as text.
    """

    prefill_flags: tuple[str, ...] = ()
    decode_flags: tuple[str, ...] = ()
    fields: str = ""

    def flags(self, side: str) -> dict[str, list[str]]:
        """The values of each flag of a side. Raises BadInput."""
        found: dict[str, list[str]] = {}
        values = None
        for word in self.decode_flags if side == "decode" else self.prefill_flags:
            if _FLAG.match(word):
                name, *values = word.split("=", 1)
                stem, dot, key = name.partition(".")
                found[stem.replace("_", "-") + dot + key] = values
            elif values is None:
                raise BadInput(
                    f"the engine's flags begin with {word!r}; give only flags, "
                    "without a command or model"
                )
            else:
                values.append(word)
        return found

    def words(self, side: str) -> tuple[str, ...]:
        """A side's flags without the parallel sizes, which the case's topology has."""
        size_flags = DP_ATTENTION.union(*SIZES.values())
        words: list[str] = []
        for name, values in self.flags(side).items():
            if name not in size_flags:
                words += [name, *values]
        return tuple(words)

    def number(self, side: str, names: Sequence[str]) -> int | None:
        """The value of whichever of these flags a side has. Raises BadInput."""
        for name, values in self.flags(side).items():
            if name in names:
                text = " ".join(values)
                if not re.fullmatch(r"[0-9]{1,9}", text):
                    raise BadInput(f"{name} is {text!r}; give a whole number")
                return int(text)
        return None

    def sizes(self, side: str) -> dict[str, int]:
        """The parallel sizes that a side's flags fix."""
        sizes = {}
        for axis, names in SIZES.items():
            size = self.number(side, names)
            if size is not None:
                sizes[axis] = size
        if DP_ATTENTION.intersection(self.flags(side)) and "tp" in sizes and sizes.get("dp"):
            if sizes["tp"] % sizes["dp"]:
                raise BadInput(
                    "with DP attention, give a TP size that is a multiple of the DP size"
                )
            sizes["tp"] //= sizes["dp"]
        return sizes

    def body(self) -> dict[str, Any]:
        """The request fields. Raises BadInput."""
        try:
            found = json.loads(self.fields or "{}")
        except (ValueError, RecursionError):
            found = None
        if not isinstance(found, dict):
            raise BadInput(
                "the request fields are not a JSON object; "
                """quote them as in '{"cache_salt": "a"}'"""
            )
        return found

    def check(self) -> None:
        """Raises BadInput for what no engine can run here."""
        self.body()
        for side in ("prefill", "decode"):
            for axis, size in self.sizes(side).items():
                if size not in (1, 2, 4):
                    raise BadInput(
                        f"{SIZES[axis][0]} is {size}; the fuzzer's model runs with 1, 2 or 4"
                    )
            context = self.number(side, CONTEXT)
            if context is not None and context < CONTEXT_MIN:
                raise BadInput(
                    f"a context of {context} tokens is too short for the cases; "
                    f"give at least {CONTEXT_MIN}"
                )

    def unsafe(self) -> str | None:
        """Return the first flag or field that could name code or a file, if any.

        A replay does not take such from a finding.
        """
        named = [
            *self.flags("prefill").items(),
            *self.flags("decode").items(),
            *self.body().items(),
        ]
        for name, value in named:
            for text in (name, *_texts(value)):
                if _LOADS.search(text) or not _PLAIN.fullmatch(text):
                    return name
        return None

    def arguments(self) -> list[str]:
        """The same as arguments of ``kvpoll fuzz``."""
        if self.prefill_flags == self.decode_flags:
            flags = {"--flags": self.decode_flags}
        else:
            flags = {"--prefill-flags": self.prefill_flags, "--decode-flags": self.decode_flags}
        arguments = [f"{name}={shlex.join(words)}" for name, words in flags.items() if words]
        if self.fields:
            arguments.append(f"--fields={self.fields}")
        return arguments


def given_of(
    flags: Flags, prefill_flags: Flags, decode_flags: Flags, fields: str | Mapping[str, Any]
) -> Given:
    """Read what ``configured`` was given. Raises BadInput."""
    try:
        both = _words_of(flags)
        prefill = _words_of(prefill_flags)
        decode = _words_of(decode_flags)
        text = fields if isinstance(fields, str) else json.dumps(dict(fields))
    except (ValueError, TypeError) as error:
        raise BadInput(
            f"cannot read the flags or fields ({error}); write flags as in a shell, fields as JSON"
        ) from None
    given = Given(both + prefill, both + decode, text)
    given.check()
    return given


def _words_of(flags: Flags) -> tuple[str, ...]:
    if isinstance(flags, str):
        return tuple(shlex.split(flags))
    return tuple(str(word) for word in flags)


def parse_flags(
    parser: argparse.ArgumentParser,
    words: Sequence[str],
    why_refused: Callable[[str], str | None],
    required: Sequence[str] = (),
) -> dict[str, Any]:
    """What an engine's parser makes of the user's flags, by destination. Raises BadInput.

    why_refused: returns why the flag with a destination cannot run, if so.
    required: words that the parser needs besides.
    """

    def fail(message: str) -> NoReturn:
        raise BadInput(f"the engine rejects its flags: {message}")

    actions = parser._option_string_actions
    # vLLM accepts "--flag.key" for one key of a flag's JSON object.
    names = [word.partition(".")[0] for word in words if _FLAG.match(word)]
    for name in names:
        if name not in actions:
            raise BadInput(f"the engine's scheduler has no flag {name}{nearest(name, actions)}")
        if actions[name].dest in ("help", "config"):
            raise BadInput(f"the fuzzer does not take {name}; give the engine's flags themselves")
        if why := why_refused(actions[name].dest):
            raise BadInput(f"the fuzzer cannot run {name}: {why}; leave it out")
    vars(parser)["error"] = fail
    found = vars(parser.parse_args([*required, *words]))
    return {actions[name].dest: found.get(actions[name].dest) for name in names}


def merged(*bodies: Mapping[str, Any]) -> dict[str, Any]:
    """Join JSON objects. Later values win, and objects under one key are joined too."""
    found: dict[str, Any] = {}
    for body in bodies:
        for key, value in body.items():
            earlier = found.get(key, {})
            are_objects = isinstance(value, Mapping) and isinstance(earlier, Mapping)
            found[key] = merged(earlier, value) if are_objects else value
    return found


def paths_in(*values: Any) -> tuple[str, ...]:
    """The absolute paths in JSON values or flags."""
    return tuple(text for text in _texts(values) if text.startswith(("/", "~")))


def _texts(value: Any) -> Iterator[str]:
    """Yield each key and each scalar in a nested value, as text."""
    if isinstance(value, dict):
        yield from _texts(list(value.items()))
    elif isinstance(value, list | tuple):
        for element in value:
            yield from _texts(element)
    else:
        yield str(value)
