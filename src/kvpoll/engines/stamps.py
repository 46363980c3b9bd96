"""Compares the weights that have computed a KV cache with those that are about to use it.

An adapter has ``tensors.Loaded`` watch its model before the engine loads it, and keeps one ``Weights`` in each process
that has an endpoint. That follows every ``load_weights`` by itself. The adapter reports only what it cannot see:

    with weights.update() as update:                 # a call that may write tensors in another way
        update.is_refused = not engine_call()
    weights.begin(); ...; weights.end()              # around several such calls, where the engine has sessions
    weights.named("v2")                              # the engine's weight version, whenever one is given

Prefill stamps the KV. Decode compares the stamp with its weights of the moment at which it takes the KV:

    mark = weights.mark                                          # prefill, before the first forward pass
    transfer.send(pages, last=True, payload=digest(...), stamp=weights.stamp(mark))
    if problem := weights.problem(transfer.stamp()): ...         # decode, at Success: fail in place of commit

Only evidence of a difference refuses a transfer. What cannot be compared is logged, and left to the weight versions.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from kvpoll.engines import checkpoints, tensors
from kvpoll.engines.tensors import FORM_BYTES, PART_BYTES, PARTS, UNKNOWN, Loaded
from kvpoll.runtime.pools.aux_row import Stamp, lacks_stamps

logger = logging.getLogger("kvpoll.runtime")

NOT_FROM_FILES: Final = ("remote", "remote_instance", "modelexpress", "tensorizer")
"""The load formats with which an engine's weights need not be those of its model's folder."""

ADAPTER_KEYS: Final = ("lora_alpha", "use_rslora", "alpha_pattern")
"""The keys of a LoRA adapter's configuration that scale its weights."""

VERSION_CHARS_MAX: Final = 48
DIFFERS: Final = "layout_mismatch: weights of the model differs"
SKIP: Final = 'or set the option skip_checks to ["weights"]'
NAME_THEM: Final = f"if they are equal, give both servers the same weight version, {SKIP}"


class Adapter(NamedTuple):
    """A LoRA adapter. digest: of its tensors and their scale. stored: the same for release 0.3.0. Both are empty if it
    is unknown. prompt: the request's digest without the adapter, if the engine's transfers check it (``has_prompt``).
    """

    digest: bytes = b""
    stored: str = ""
    prompt: bytes = b""

    @classmethod
    def of(cls, samples: Mapping[str, tensors.Sample], config: Mapping[str, Any], path: str = "") -> Adapter:
        """From the tensors and the configuration that the engine has just loaded. path: their folder, if any."""
        values = [config.get(key) or 0 for key in ADAPTER_KEYS]
        scale = json.dumps([each if isinstance(each, dict) else float(each) for each in values])
        stored = {name: each.stored for name, each in samples.items()}
        stored = checkpoints.of_files(checkpoints.ranges(path) if path else [], stored) or stored
        found = tensors.digest(samples.items()) if samples else UNKNOWN
        return cls(b"" if found == UNKNOWN else tensors.hashed([found, scale], 8), checkpoints.digest(stored, scale))


@dataclass
class Update:
    """One call in which the engine may change the weights.

    is_refused: it has failed, so no tensors means no change. is_hidden: it may also have written tensors without
    ``load_weights``.
    """

    is_refused: bool = False
    is_hidden: bool = False


class _Described(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a stamp, which they fill. Release 0.3.0 has the fields up to ``stored_adapter``.

    * stored: the digest of the checkpoint, or of the label; "" if a tensor is unknown. is_exact: equal weights would
      have it, so another one proves a difference. stored_adapter: None without one.
    * is_steady: no update was under way.
    * parts: ``tensors.digest`` of each; b"" while a label stands for the weights.
    * replaced: a digest of the parts before they last became unknown, or changed their form.
    """

    stored: str
    is_exact: bool
    version: str
    is_steady: bool
    is_checked: bool
    stored_draft: str
    stored_adapter: str | None
    parts: bytes = b""
    replaced: bytes = b""
    draft: bytes = b""
    adapter: bytes = b""
    prompt: bytes = b""


class Weights:
    """The weights of one rank's model. Use it from one thread; the module's docstring says how.

    given: the engine options. loaded: its record, after the first load. files: path, revision and download folder, and
    load_format: the engine's setting; both are for older peers. draft: compared if both servers have one.
    """

    def __init__(
        self,
        given: Mapping[str, Any],
        loaded: Loaded,
        files: tuple[str, str | None, str | None] = ("", None, None),
        load_format: str = "auto",
    ) -> None:
        self._accepted: tuple[bytes, _Described] | None = None  # the last pair that ``problem`` found to fit
        self.loaded = loaded
        self.draft: Weights | None = None
        self._is_checked = "weights" not in given.get("skip_checks", ())
        self._version, self._next_version = ("", 0), ""
        self._open = self._calls_at_begin = 0
        loaded.started()
        label = given.get("model") or "with dummy weights" * (load_format == "dummy")
        if label:
            loaded.samples, loaded.stored = {}, {checkpoints.WHOLE: checkpoints.Sample(0, f"model {label}".encode())}
        else:
            has_files = self._is_checked and files[0] and load_format not in NOT_FROM_FILES
            stored = checkpoints.of_files(checkpoints.ranges(*files) if has_files else [], loaded.stored)
            loaded.stored = stored or loaded.stored or {checkpoints.WHOLE: checkpoints.Sample(0, b"")}
        self._has_label, self._first_calls = bool(label), loaded.calls
        self._first_sizes = {name: each.nbytes for name, each in loaded.stored.items()}
        self._own, self._own_calls = _Described("", False, "", True, self._is_checked, "", None), -1
        self._first_stored = self._described().stored

    @property
    def mark(self) -> int:
        """Changes whenever the weights do."""
        return self.loaded.changes

    # -- updates

    @contextmanager
    def update(self) -> Iterator[Update]:
        """Follow one call of the engine. If it succeeds without loading a tensor, it has written them otherwise."""
        update, calls = Update(), self.loaded.calls
        self._open += 1
        try:
            yield update
        except BaseException:
            update.is_refused = True
            raise
        finally:
            if update.is_hidden or (calls == self.loaded.calls and not update.is_refused):
                self.overwritten()
            self._close()

    def begin(self) -> None:
        """A session of updates begins. Until its ``end``, the weights match no others."""
        self._open, self._calls_at_begin = self._open + 1, self.loaded.calls

    def end(self) -> None:
        """A session ends. If it has loaded no tensor, the weights were written from outside, such as over RDMA."""
        if self._open:
            if self._calls_at_begin == self.loaded.calls:
                self.overwritten()
            self._close()

    def _close(self) -> None:
        self._open -= 1
        if self._next_version and not self._open:
            self._version, self._next_version = (self._next_version, self.mark), ""

    def overwritten(self) -> None:
        """Any tensor may have changed. Each is unknown until it is loaded again."""
        self._refresh()
        self.loaded.overwritten()

    def named(self, version: str | None) -> None:
        """The operator has given a version to the weights, or to those that the current update brings."""
        if version is None:
            return
        text = ascii(str(version))[1:-1]
        if len(text) > VERSION_CHARS_MAX:
            text = f"{text[: VERSION_CHARS_MAX - 13]}#{hashlib.sha256(text.encode()).hexdigest()[:12]}"
        if self._open:
            self._next_version = text
        else:
            self._version = text, self.mark

    # -- transfers

    def stamp(self, mark: int | None = None, adapter: Adapter | None = None) -> Stamp:
        """Prefill: the stamp for a prompt's last pages. mark: its value when the prompt's computation began."""
        own = self._described(adapter, mark in (None, self.mark))
        return Stamp(msgspec.msgpack.encode(own), is_required=self._is_checked and not self._is_as_started(own))

    def problem(self, stamp: bytes | None, adapter: Adapter | None = None) -> str | None:
        """Decode: why KV with this stamp must not be used now, as a cause of failure; or None."""
        own = self._described(adapter)
        if stamp is None:
            is_served = self._is_as_started(own) or not own.is_checked
            return None if is_served else f"layout_mismatch: {lacks_stamps('prefill', 'decode')}"
        if (stamp, own) == self._accepted:
            return None
        if (theirs := _read(stamp)) is None:
            why = f"{DIFFERS}: prefill's description of them is unreadable; run the same kvpoll on both servers"
            return why if own.is_checked else None
        found = _of_model(theirs, own) or _of_draft(theirs, own) if own.is_checked and theirs.is_checked else None
        if (found := found or _of_adapter(theirs, own)) is None:
            self._accepted = stamp, own
        return found

    def _is_as_started(self, own: _Described) -> bool:
        """A peer of release 0.2.0 has no stamps. It compares the layouts, which have the weights of the start."""
        return own.stored == self._first_stored and own.is_steady

    def _described(self, adapter: Adapter | None = None, is_steady: bool = True) -> _Described:
        if not self._open:
            self._refresh()
        version, mark = self._version
        more: dict[str, Any] = {"version": version * (mark == self.mark), "is_steady": is_steady and not self._open}
        if self.draft is not None and (draft := self.draft._described()).is_steady:
            parts = _split(draft.parts)
            forms = tensors.hashed([each[:FORM_BYTES] for each in parts], FORM_BYTES)
            is_known = bool(parts) and UNKNOWN not in parts
            more["draft"] = (forms + tensors.hashed(parts, PART_BYTES - FORM_BYTES)) * is_known
            more["stored_draft"] = draft.stored if draft.is_exact else ""
        if adapter is not None:
            more |= {"stored_adapter": adapter.stored, "adapter": adapter.digest, "prompt": adapter.prompt[:8]}
        return msgspec.structs.replace(self._own, **more)

    def _refresh(self) -> None:
        """Digest the samples again after an update, and not after each of its calls, which can be thousands."""
        loaded, old = self.loaded, _split(self._own.parts)
        if self._own_calls == loaded.calls:
            return
        by_part, is_first = loaded.parts(), loaded.calls == self._first_calls
        parts = [tensors.digest(each) if any(by_part.values()) else UNKNOWN for each in by_part.values()]
        is_reformed = [each[:FORM_BYTES] for each in parts] != [each[:FORM_BYTES] for each in old]
        replaced = tensors.hashed(self._own.parts, 4) if is_reformed and UNKNOWN not in old else self._own.replaced
        # Release 0.3.0 counts every tensor of the files, so it differs for one that an update has left out or recast.
        sizes = {name: each.stored.nbytes for found in by_part.values() for name, each in found}
        stored = checkpoints.digest(loaded.stored)
        self._own = msgspec.structs.replace(
            self._own,
            stored=stored,
            is_exact=bool(stored) and (is_first or sizes == self._first_sizes),
            parts=b"" if self._has_label and is_first else b"".join(parts),
            replaced=replaced,
        )
        self._own_calls = loaded.calls


def has_prompt(stamp: bytes | None, adapter: Adapter | None) -> bool:
    """Does this stamp name the prompt of this request with an adapter? The digest in the payload cannot tell, because
    for older peers it covers the adapter's files.
    """
    theirs = _read(stamp or b"")
    return bool(theirs and adapter and theirs.prompt and theirs.prompt == adapter.prompt[:8])


def _read(stamp: bytes) -> _Described | None:
    try:
        return msgspec.msgpack.decode(stamp, type=_Described)
    except msgspec.MsgspecError:
        return None


def _split(parts: bytes) -> list[bytes]:
    return [parts[at : at + PART_BYTES] for at in range(0, len(parts), PART_BYTES)]


def _are_comparable(one: bytes, other: bytes) -> bool:
    return bool(one) and UNKNOWN not in (one, other) and one[:FORM_BYTES] == other[:FORM_BYTES]


def _of_model(prefill: _Described, decode: _Described) -> str | None:
    if not prefill.is_steady or not decode.is_steady:
        side = "decode" if prefill.is_steady else "prefill"
        return f"{DIFFERS}: {side} updated them during this request; send it again, {SKIP}"
    has_parts = bool(prefill.parts and decode.parts)
    both = f"prefill has {_shown(prefill, has_parts)}, decode has {_shown(decode, has_parts)}"
    if prefill.version and decode.version and prefill.version != decode.version:
        return f"{DIFFERS}: {both}; give both servers the same weights and weight version"
    why = _by_parts(prefill, decode, both) if has_parts else _by_stored(prefill, decode)
    return why and f"{DIFFERS}: {both}; {why}"


def _shown(side: _Described, has_parts: bool) -> str:
    digest = tensors.hashed(side.parts, 4).hex() * (UNKNOWN not in _split(side.parts)) if has_parts else side.stored
    return (digest or "unknown weights") + f" (version {side.version})" * bool(side.version)


def _by_parts(prefill: _Described, decode: _Described, both: str) -> str | None:
    pairs = dict(zip(PARTS, zip(_split(prefill.parts), _split(decode.parts), strict=False), strict=False))
    uncompared = [part for part, pair in pairs.items() if not _are_comparable(*pair)]
    if different := [part for part, (one, other) in pairs.items() if one != other and part not in uncompared]:
        return f"they differ in: {', '.join(different)}; load the same weights on both servers"
    if not uncompared:
        return None
    is_unknown = any(UNKNOWN in pair for pair in pairs.values())
    if not (prefill.version and decode.version):
        for side, one, other in (("prefill", prefill, decode), ("decode", decode, prefill)):
            if one.replaced == tensors.hashed(other.parts, 4):
                return f"{side} has replaced the weights that the other server still has; {NAME_THEM}"
        if is_unknown and prefill.version != decode.version:
            return f"only one has a weight version; {NAME_THEM}"
        why = "it has not seen them being loaded" if is_unknown else "their tensors have other names, shapes or dtypes"
        _warn(f"{', '.join(uncompared)} ({both}), because {why}; give each set of weights its own weight version")
    return None


def _by_stored(prefill: _Described, decode: _Described) -> str | None:
    """The rule for a label, and for a peer of release 0.3.0, which applies it too."""
    if prefill.stored and prefill.stored == decode.stored:
        return None
    if prefill.is_exact and decode.is_exact:
        return "load the same weights on both servers"
    return None if prefill.version and decode.version else NAME_THEM


def _of_draft(prefill: _Described, decode: _Described) -> str | None:
    one, other = prefill.stored_draft, decode.stored_draft
    if prefill.parts and decode.parts:
        one, other = (each.draft.hex() * _are_comparable(prefill.draft, decode.draft) for each in (prefill, decode))
    if not one or not other or one == other:
        return None
    drafts = f"prefill has {one}, decode has {other}; load the same draft model on both servers"
    return f"layout_mismatch: cache group 'draft': weights of the model differs: {drafts}"


def _of_adapter(prefill: _Described, decode: _Described) -> str | None:
    one, other = prefill.stored_adapter, decode.stored_adapter
    if prefill.adapter and decode.adapter:
        one, other = prefill.adapter.hex(), decode.adapter.hex()
    elif not (prefill.is_checked and decode.is_checked):
        return None
    if "" in (one, other):
        _warn("a LoRA adapter, because it has not seen it being loaded; load it from a folder")
    if not one or not other or one == other:
        return None
    adapters = f"prefill has {one}, decode has {other}; load the same one on both servers"
    return f"layout_mismatch: the LoRA adapter differs: {adapters}"


@lru_cache(64)
def _warn(what: str) -> None:
    logger.warning("kvpoll serves without comparing the weights of: %s", what)
