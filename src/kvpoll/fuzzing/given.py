"""The engine flags and request fields that a user gives. Every case of a search has them, and so
every finding.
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
_LOADS: Final = re.compile(
    r"(?<!pro)file|path|dir(?!ect(?!or))|folder|cls|class|module|plugin|processor|"
    r"(?<!de)(?<!en)code|^--config"
)


class Given(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """prefill_flags, decode_flags: words of a command line. fields: a JSON object, as text."""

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
        flags = [
            each
            for each in self.flags(side).items()
            if not any(each[0] in names for names in (*SIZES.values(), DP_ATTENTION))
        ]
        return tuple(word for name, values in flags for word in (name, *values))

    def number(self, side: str, names: Sequence[str]) -> int | None:
        """The value of whichever of these flags a side has. Raises BadInput."""
        for name, values in self.flags(side).items():
            if name in names:
                if not re.fullmatch(r"[0-9]{1,9}", text := " ".join(values)):
                    raise BadInput(f"{name} is {text!r}; give a whole number")
                return int(text)
        return None

    def sizes(self, side: str) -> dict[str, int]:
        """The parallel sizes that a side's flags fix."""
        sizes = {
            axis: size
            for axis, names in SIZES.items()
            if (size := self.number(side, names)) is not None
        }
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
            if (context := self.number(side, CONTEXT)) is not None and context < CONTEXT_MIN:
                raise BadInput(
                    f"a context of {context} tokens is too short for the cases; "
                    f"give at least {CONTEXT_MIN}"
                )

    def unsafe(self) -> str | None:
        """The first flag or field that could name code or a file. A replay does not take such from
        a finding.
        """
        named = [
            *self.flags("prefill").items(),
            *self.flags("decode").items(),
            *self.body().items(),
        ]
        for name, value in named:
            if any(
                _LOADS.search(text) or not _PLAIN.fullmatch(text) for text in (name, *_texts(value))
            ):
                return name
        return None

    def arguments(self) -> list[str]:
        """The same as arguments of ``kvpoll fuzz``."""
        sides = {"--prefill-flags": self.prefill_flags, "--decode-flags": self.decode_flags}
        flags = {"--flags": self.decode_flags} if self.prefill_flags == self.decode_flags else sides
        found = [f"{name}={shlex.join(words)}" for name, words in flags.items() if words]
        return found + [f"--fields={self.fields}"] * bool(self.fields)


def given_of(
    flags: Flags, prefill_flags: Flags, decode_flags: Flags, fields: str | Mapping[str, Any]
) -> Given:
    """Read what ``configured`` was given. Raises BadInput."""
    try:
        both, prefill, decode = (
            tuple(shlex.split(each) if isinstance(each, str) else map(str, each))
            for each in (flags, prefill_flags, decode_flags)
        )
        text = fields if isinstance(fields, str) else json.dumps(dict(fields))
    except (ValueError, TypeError) as error:
        raise BadInput(
            f"cannot read the flags or fields ({error}); write flags as in a shell, fields as JSON"
        ) from None
    given = Given(both + prefill, both + decode, text)
    given.check()
    return given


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

    actions, names = (
        parser._option_string_actions,
        [each.partition(".")[0] for each in words if _FLAG.match(each)],
    )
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
    for key, value in (each for body in bodies for each in body.items()):
        is_object = isinstance(value, Mapping) and isinstance(found.get(key, {}), Mapping)
        found[key] = merged(found.get(key, {}), value) if is_object else value
    return found


def paths_in(*values: Any) -> tuple[str, ...]:
    """The absolute paths in JSON values or flags."""
    return tuple(text for text in _texts(values) if text.startswith(("/", "~")))


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list | tuple):
        for each in value.items() if isinstance(value, dict) else value:
            yield from _texts(each)
    else:
        yield str(value)
