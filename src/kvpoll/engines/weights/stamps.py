"""Compares the weights that have computed a KV cache with those that are about to use it.

An adapter has ``tensors.Loaded`` watch its model before the engine loads it, and keeps one
``Weights`` in each process that has an endpoint. That follows every ``load_weights`` by itself. The
adapter reports only what it cannot see:

    with weights.update() as update:                 # a call that may write tensors in another way
        update.is_refused = not engine_call()
    weights.begin(); ...; weights.end()              # around several such calls, where the engine has sessions
    weights.named("v2")                              # the engine's weight version, whenever one is given

Prefill stamps the KV. Decode compares the stamp with its weights of the moment at which it takes
the KV:

    mark = weights.mark                                          # prefill, before the first forward pass
    transfer.send(pages, last=True, payload=digest(...), stamp=weights.stamp(mark))
    if problem := weights.problem(transfer.stamp()): ...         # decode, at Success: fail in place of commit

Only evidence of a difference refuses a transfer. What cannot be compared is left to the weight
versions, and is reported if there are none.
"""

from __future__ import annotations

import hashlib
import json
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

import msgspec

from kvpoll.engines.weights import checkpoints, corners, digests
from kvpoll.engines.weights.digests import FORM_BYTES, PART_BYTES, PARTS, UNKNOWN
from kvpoll.runtime.pools.aux_row import STAMP_DATA_BYTES, Stamp, lacks_stamps
from kvpoll.runtime.system.decoding import decodable

if TYPE_CHECKING:
    from kvpoll.engines.weights.tensors import Loaded

logger = logging.getLogger("kvpoll.runtime")

NOT_FROM_FILES: Final = ("remote", "remote_instance", "modelexpress", "tensorizer")
"""The load formats with which an engine's weights need not be those of its model's folder."""

ADAPTER_KEYS: Final = ("lora_alpha", "use_rslora", "alpha_pattern")
"""The keys of a LoRA adapter's configuration that scale its weights."""

VERSION_CHARS_MAX: Final = 48
DIFFERS: Final = "layout_mismatch: weights of the model differs"
SKIP: Final = 'or set the option skip_checks to ["weights"]'
NAME_THEM: Final = f"if they are equal, give both servers the same weight version, {SKIP}"

Files = tuple[str, str | None, str | None]
"""The path, revision and download folder of a model."""

Verdict = tuple[str | None, tuple[str, ...]]
"""Why KV is refused, or None; and what could not be compared."""


class Adapter(NamedTuple):
    """A LoRA adapter. digest: of its tensors and their scale. stored: the same for release 0.3.0.
    Both are empty if it is unknown. prompt: the request's digest without the adapter, if the
    engine's transfers check it (``has_prompt``).
    """

    digest: bytes = b""
    stored: str = ""
    prompt: bytes = b""

    @classmethod
    def of(
        cls, samples: Mapping[str, digests.Sample], config: Mapping[str, Any], path: str = ""
    ) -> Adapter:
        """From the tensors and the configuration that the engine has just loaded. path: their
        folder, if any.
        """
        scale = scale_of(config)
        stored = {name: each.stored for name, each in samples.items()}
        stored = checkpoints.of_files(checkpoints.ranges(path) if path else [], stored) or stored
        found = digests.digest(samples.items()) if samples else UNKNOWN
        return cls(
            b"" if found == UNKNOWN else digests.hashed([found, scale], 8),
            checkpoints.digest(stored, scale),
        )


def scale_of(config: Mapping[str, Any]) -> str:
    """The settings that scale a LoRA adapter, as text."""
    values = [config.get(key) or 0 for key in ADAPTER_KEYS]
    return json.dumps([each if isinstance(each, dict) else float(each) for each in values])


@dataclass
class Update:
    """One call in which the engine may change the weights.

    is_refused: it has failed, so no tensors means no change. is_hidden: it may also have written
    tensors without ``load_weights``.
    """

    is_refused: bool = False
    is_hidden: bool = False


@decodable
class Described(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a stamp. Release 0.3.0 has the fields up to ``stored_adapter``, and 0.4.0 up
    to ``prompt``.

    * stored: the digest of the checkpoint, or of the label; "" if a tensor is unknown. is_exact:
      equal weights would have it, so another one proves a difference. stored_adapter: None without
      one.
    * is_steady: no update was under way.
    * parts: ``digests.digest`` of each; b"" while a label stands for the weights.
    * replaced: a digest of the parts before they last became unknown, or changed their form.
    * corners: ``corners.digest`` at the start. is_updated: the weights may be others by now. Both
      are left out if a long version needs their room.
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
    corners: bytes = b""
    is_updated: bool = False


def stored_at_start(
    given: Mapping[str, Any], files: Files, load_format: str, seen: dict[str, checkpoints.Sample]
) -> dict[str, checkpoints.Sample]:
    """``Record.stored`` after the first load: a label, or else the files, or else the tensors that
    were seen.
    """
    if label := _label(given, load_format):
        return {checkpoints.WHOLE: checkpoints.Sample(0, f"model {label}".encode())}
    has_files = (
        "weights" not in given.get("skip_checks", ())
        and files[0]
        and load_format not in NOT_FROM_FILES
    )
    stored = checkpoints.of_files(checkpoints.ranges(*files) if has_files else [], seen)
    return stored or seen or {checkpoints.WHOLE: checkpoints.Sample(0, b"")}


def _label(given: Mapping[str, Any], load_format: str) -> str:
    return given.get("model") or "with dummy weights" * (load_format == "dummy")


class Stamper(ABC):
    """Makes and compares the stamps of one rank's model. Use it from one thread; the module's
    docstring says how.

    draft: compared if both servers have one. on_uncompared: gets the parts that could not be
    compared, for each transfer that is accepted nevertheless.
    """

    def __init__(self, given: Mapping[str, Any], loaded: digests.Record) -> None:
        self.loaded = loaded
        self.draft: Self | None = None
        self.on_uncompared: Callable[[Sequence[str]], None] = lambda parts: None
        self._is_checked = "weights" not in given.get("skip_checks", ())
        self._version, self._next_version = ("", 0), ""
        self._open = self._calls_at_begin = 0
        self._own, self._own_calls = Described("", False, "", True, self._is_checked, "", None), -1
        self._first_stored = self._described().stored

    @property
    def mark(self) -> int:
        """Changes whenever the weights do."""
        return self.loaded.changes

    # -- updates

    @contextmanager
    def _updating(self) -> Iterator[Update]:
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
        """A session ends. If it has loaded no tensor, the weights were written from outside, such
        as over RDMA.
        """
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
        """The operator has given a version to the weights, or to those that the current update
        brings.
        """
        if version is None:
            return
        text = ascii(str(version))[1:-1]
        if len(text) > VERSION_CHARS_MAX:
            text = (
                f"{text[: VERSION_CHARS_MAX - 13]}#{hashlib.sha256(text.encode()).hexdigest()[:12]}"
            )
        if self._open:
            self._next_version = text
        else:
            self._version = text, self.mark

    # -- transfers

    def stamp(self, mark: int | None = None, adapter: Adapter | str | None = None) -> Stamp:
        """Prefill: the stamp for a prompt's last pages. mark: its value when the prompt's
        computation began.
        """
        own = self._described(adapter, mark in (None, self.mark))
        if len(data := msgspec.msgpack.encode(own)) > STAMP_DATA_BYTES:
            data = msgspec.msgpack.encode(msgspec.structs.astuple(own)[:-2])
        return Stamp(data, is_required=self._is_checked and not self._is_as_started(own))

    def problem(self, stamp: bytes | None, adapter: Adapter | str | None = None) -> str | None:
        """Decode: why KV with this stamp must not be used now, as a cause of failure; or None."""
        own = self._described(adapter)
        if stamp is None:
            is_served = self._is_as_started(own) or not own.is_checked
            return None if is_served else f"layout_mismatch: {lacks_stamps('prefill', 'decode')}"
        found, uncompared = _compare(stamp, own)
        return self._without_comparing(uncompared) if uncompared and not found else found

    def _without_comparing(self, parts: tuple[str, ...]) -> str | None:
        _warn(parts, self._own.parts)
        self.on_uncompared(parts)
        return None

    def _is_as_started(self, own: Described) -> bool:
        """A peer of release 0.2.0 has no stamps. It compares the layouts, which have the weights of
        the start.
        """
        return own.stored == self._first_stored and own.is_steady

    def _described(self, adapter: Adapter | str | None = None, is_steady: bool = True) -> Described:
        if not self._open:
            self._refresh()
        version, mark = self._version
        more: dict[str, Any] = {
            "version": version * (mark == self.mark),
            "is_steady": is_steady and not self._open,
        }
        if self.draft is not None and (draft := self.draft._described()).is_steady:
            parts = _split(draft.parts)
            forms = digests.hashed([each[:FORM_BYTES] for each in parts], FORM_BYTES)
            is_known = bool(parts) and UNKNOWN not in parts
            more["draft"] = (forms + digests.hashed(parts, PART_BYTES - FORM_BYTES)) * is_known
            more["stored_draft"] = draft.stored if draft.is_exact else ""
        if isinstance(adapter, str):  # from ``file_weights.adapter_weights``
            more["stored_adapter"] = adapter
        elif adapter is not None:
            more |= {
                "stored_adapter": adapter.stored,
                "adapter": adapter.digest,
                "prompt": adapter.prompt[:8],
            }
        return msgspec.structs.replace(self._own, **more)

    def _refresh(self) -> None:
        """Digest the samples again after an update, and not after each of its calls, which can be
        thousands.
        """
        if self._own_calls != self.loaded.calls:
            self._own, self._own_calls = self._describe(), self.loaded.calls

    @abstractmethod
    def _describe(self) -> Described:
        """``_own`` with the digests of what is loaded now."""


class Weights(Stamper):
    """Weights as the engine has loaded them. given: the engine options. loaded: their record, after
    the first load.

    files, load_format: the engine's settings, for older peers.
    """

    loaded: Loaded

    def __init__(
        self,
        given: Mapping[str, Any],
        loaded: Loaded,
        files: Files = ("", None, None),
        load_format: str = "auto",
    ) -> None:
        loaded.started()
        loaded.stored = stored_at_start(given, files, load_format, loaded.stored)
        self._has_label, self._first_calls = bool(_label(given, load_format)), loaded.calls
        if self._has_label:
            loaded.samples, loaded.corners = {}, {}
        self._first_sizes = {name: each.nbytes for name, each in loaded.stored.items()}
        super().__init__(given, loaded)
        self._first_parts = _split(self._own.parts)

    def update(self) -> AbstractContextManager[Update]:
        """Follow one call of the engine. If it succeeds without loading a tensor, it has written
        them otherwise.
        """
        return self._updating()

    def _describe(self) -> Described:
        loaded, old = self.loaded, _split(self._own.parts)
        by_part, is_first = loaded.parts(), loaded.calls == self._first_calls
        parts = [
            digests.digest(each) if any(by_part.values()) else UNKNOWN for each in by_part.values()
        ]
        is_reformed = [each[:FORM_BYTES] for each in parts] != [each[:FORM_BYTES] for each in old]
        replaced = (
            digests.hashed(self._own.parts, 4)
            if is_reformed and UNKNOWN not in old
            else self._own.replaced
        )
        # Release 0.3.0 counts every tensor of the files, so it differs for one that an update has
        # left out or recast.
        sizes = {name: each.stored.nbytes for found in by_part.values() for name, each in found}
        stored = checkpoints.digest(loaded.stored)
        return msgspec.structs.replace(
            self._own,
            stored=stored,
            is_exact=bool(stored) and (is_first or sizes == self._first_sizes),
            parts=b"" if self._has_label and is_first else b"".join(parts),
            replaced=replaced,
            corners=corners.digest(loaded.corners or {}) if is_first else self._own.corners,
            is_updated=not is_first and (UNKNOWN in parts or parts != self._first_parts),
        )


def has_prompt(stamp: bytes | None, adapter: Adapter | None) -> bool:
    """Does this stamp name the prompt of this request with an adapter? The digest in the payload
    cannot tell, because for older peers it covers the adapter's files.
    """
    theirs = _read(stamp or b"")
    return bool(theirs and adapter and theirs.prompt and theirs.prompt == adapter.prompt[:8])


def _read(stamp: bytes) -> Described | None:
    try:
        return msgspec.msgpack.decode(stamp, type=Described)
    except msgspec.MsgspecError:
        return None


def _split(parts: bytes) -> list[bytes]:
    return [parts[at : at + PART_BYTES] for at in range(0, len(parts), PART_BYTES)]


def _are_comparable(one: bytes, other: bytes) -> bool:
    return bool(one) and UNKNOWN not in (one, other) and one[:FORM_BYTES] == other[:FORM_BYTES]


@lru_cache(256)
def _compare(stamp: bytes, decode: Described) -> Verdict:
    if (prefill := _read(stamp)) is None:
        why = (
            f"{DIFFERS}: prefill's description of them is unreadable; "
            "run the same kvpoll on both servers"
        )
        return why if decode.is_checked else None, ()
    if not (prefill.is_checked and decode.is_checked):
        return _of_adapter(prefill, decode) if prefill.adapter and decode.adapter else None, ()
    found, uncompared = _of_model(prefill, decode)
    if "" in _adapters(prefill, decode):
        uncompared += ("a LoRA adapter",)
    return found or _of_draft(prefill, decode) or _of_adapter(prefill, decode), uncompared


def _of_model(prefill: Described, decode: Described) -> Verdict:
    if not prefill.is_steady or not decode.is_steady:
        side = "decode" if prefill.is_steady else "prefill"
        return f"{DIFFERS}: {side} updated them during this request; send it again, {SKIP}", ()
    has_parts = bool(prefill.parts and decode.parts)
    both = f"prefill has {_shown(prefill, has_parts)}, decode has {_shown(decode, has_parts)}"
    if prefill.version and decode.version and prefill.version != decode.version:
        return f"{DIFFERS}: {both}; give both servers the same weights and weight version", ()
    why, uncompared = _by_parts(prefill, decode) if has_parts else (_by_stored(prefill, decode), ())
    return why and f"{DIFFERS}: {both}; {why}", uncompared


def _shown(side: Described, has_parts: bool) -> str:
    known = side.corners * (not side.is_updated) if UNKNOWN in _split(side.parts) else side.parts
    digest = digests.hashed(known, 4).hex() * bool(known) if has_parts else side.stored
    return (digest or "unknown weights") + f" (version {side.version})" * bool(side.version)


def _equality(one: bytes, other: bytes) -> dict[str, bool]:
    """Whether each part is equal, for those that can be compared."""
    rows = zip(PARTS, _split(one), _split(other), strict=False)
    return {part: ours == theirs for part, ours, theirs in rows if _are_comparable(ours, theirs)}


def _by_parts(prefill: Described, decode: Described) -> Verdict:
    """The loaded tensors decide. Where they cannot, the parameters of the start do, until an
    update.
    """
    seen, at_start = (
        _equality(prefill.parts, decode.parts),
        _equality(prefill.corners, decode.corners),
    )
    equal = seen if prefill.is_updated or decode.is_updated else at_start | seen
    if different := [part for part in PARTS if equal.get(part) is False]:
        return f"they differ in: {', '.join(different)}; load the same weights on both servers", ()
    uncompared = tuple(part for part in PARTS if part not in equal)
    if not uncompared or (prefill.version and decode.version):
        return None, ()
    began_equal = not seen and bool(at_start) and all(at_start.values())
    for side, one, other in (("prefill", prefill, decode), ("decode", decode, prefill)):
        if one.replaced == digests.hashed(other.parts, 4) or (
            began_equal and one.is_updated and not other.is_updated
        ):
            return (
                f"{side} has replaced the weights that the other server still has; {NAME_THEM}",
                (),
            )
    if UNKNOWN in _split(prefill.parts + decode.parts) and prefill.version != decode.version:
        return f"only one has a weight version; {NAME_THEM}", ()
    return None, uncompared


def _by_stored(prefill: Described, decode: Described) -> str | None:
    """The rule for a label, and for a peer of release 0.3.0, which applies it too."""
    if prefill.stored and prefill.stored == decode.stored:
        return None
    if prefill.is_exact and decode.is_exact:
        return "load the same weights on both servers"
    return None if prefill.version and decode.version else NAME_THEM


def _of_draft(prefill: Described, decode: Described) -> str | None:
    one, other = prefill.stored_draft, decode.stored_draft
    if prefill.parts and decode.parts:
        one, other = (
            each.draft.hex() * _are_comparable(prefill.draft, decode.draft)
            for each in (prefill, decode)
        )
    if not one or not other or one == other:
        return None
    drafts = f"prefill has {one}, decode has {other}; load the same draft model on both servers"
    return f"layout_mismatch: cache group 'draft': weights of the model differs: {drafts}"


def _adapters(prefill: Described, decode: Described) -> tuple[str | None, str | None]:
    if prefill.adapter and decode.adapter:
        return prefill.adapter.hex(), decode.adapter.hex()
    return prefill.stored_adapter, decode.stored_adapter


def _of_adapter(prefill: Described, decode: Described) -> str | None:
    one, other = _adapters(prefill, decode)
    if not one or not other or one == other:
        return None
    adapters = f"prefill has {one}, decode has {other}; load the same one on both servers"
    return f"layout_mismatch: the LoRA adapter differs: {adapters}"


@lru_cache(64)
def _warn(parts: tuple[str, ...], own: bytes) -> None:
    """Log once for these parts and this server's weights."""
    logger.warning(
        "kvpoll serves without comparing the weights of: %s, because it has not seen them being "
        "loaded, or their tensors have other names, shapes or dtypes; "
        "give each set of weights its own weight version, and load adapters from a folder",
        ", ".join(parts),
    )
