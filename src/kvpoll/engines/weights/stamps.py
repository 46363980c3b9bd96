"""Compares the weights that have computed a KV cache with those that are about to use it.

An adapter has ``tensors.Loaded`` watch its model before the engine loads it, and keeps one
``Weights`` in each process that has an endpoint. That follows every ``load_weights`` by itself. The
adapter reports only what it cannot see:

    with weights.update() as update:                 # a call that may write tensors in another way
        update.is_refused = not engine_call()
    weights.begin(); ...; weights.end()              # around a session of several such calls
    weights.named("v2")                              # the engine's weight version, if given

Prefill stamps the KV. Decode compares the stamp with its weights of the moment at which it takes
the KV:

    mark = weights.mark                              # prefill, before the first forward pass
    transfer.send(pages, last=True, payload=digest(...), stamp=weights.stamp(mark))
    problem = weights.problem(transfer.stamp())      # decode, at Success: commit only without one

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
    """Describes a LoRA adapter.

    * digest: the digest of its tensors and their scale; empty if they are unknown.
    * stored: the same, as release 0.3.0 computes it.
    * prompt: the request's digest without the adapter, if the engine uses ``has_prompt``.
    """

    digest: bytes = b""
    stored: str = ""
    prompt: bytes = b""

    @classmethod
    def of(
        cls, samples: Mapping[str, digests.Sample], config: Mapping[str, Any], path: str = ""
    ) -> Adapter:
        """Describe an adapter that the engine has just loaded, from the folder ``path`` if any."""
        scale = scale_of(config)
        stored = {name: sample.stored for name, sample in samples.items()}
        stored = checkpoints.of_files(checkpoints.ranges(path) if path else [], stored) or stored
        found = digests.digest(samples.items()) if samples else UNKNOWN
        return cls(
            digest=b"" if found == UNKNOWN else digests.hashed([found, scale], 8),
            stored=checkpoints.digest(stored, scale),
        )


def scale_of(config: Mapping[str, Any]) -> str:
    """Return the settings that scale a LoRA adapter, as text."""
    values = [config.get(key) or 0 for key in ADAPTER_KEYS]
    return json.dumps([value if isinstance(value, dict) else float(value) for value in values])


@dataclass
class Update:
    """Describes one call in which the engine may change the weights.

    * is_refused: the call has failed, so if it has loaded no tensors, nothing has changed.
    * is_hidden: it may also have written tensors without ``load_weights``.
    """

    is_refused: bool = False
    is_hidden: bool = False


@decodable
class Described(msgspec.Struct, frozen=True, array_like=True):
    """Holds the contents of a stamp.

    * stored: the digest of the checkpoint, or of the label; "" if a tensor is unknown.
    * is_exact: equal weights would have the same ``stored``, so another one proves a difference.
    * version: the operator's weight version, or "".
    * is_steady: no update was under way.
    * is_checked: the option ``skip_checks`` does not list the weights.
    * stored_draft, stored_adapter: ``stored`` for the draft model and the LoRA adapter, if any.
    * parts: ``digests.digest`` of each part; b"" while a label stands for the weights.
    * replaced: a digest of the parts before they last became unknown, or changed their form.
    * draft: one digest of all parts of the draft model.
    * adapter, prompt: see ``Adapter``.
    * corners: ``corners.digest`` at the start.
    * is_updated: the weights may have changed since the start.

    Release 0.3.0 has the fields up to ``stored_adapter``, and 0.4.0 those up to ``prompt``.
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
    """Return the first ``Record.stored``: a label, or else the files, or else the seen tensors."""
    label = _label(given, load_format)
    if label:
        return {checkpoints.WHOLE: checkpoints.Sample(0, f"model {label}".encode())}
    has_files = (
        "weights" not in given.get("skip_checks", ())
        and files[0]
        and load_format not in NOT_FROM_FILES
    )
    stored = checkpoints.of_files(checkpoints.ranges(*files) if has_files else [], seen)
    return stored or seen or {checkpoints.WHOLE: checkpoints.Sample(0, b"")}


def _label(given: Mapping[str, Any], load_format: str) -> str:
    default = "with dummy weights" if load_format == "dummy" else ""
    return given.get("model") or default


class Stamper(ABC):
    """Makes and compares the stamps of one rank's model. Use it from one thread.

    * draft: the draft model's weights, which are compared if both servers have one.
    * on_uncompared: gets the parts that could not be compared, for each accepted transfer.
    """

    def __init__(self, given: Mapping[str, Any], loaded: digests.Record) -> None:
        self.loaded = loaded
        self.draft: Self | None = None
        self.on_uncompared: Callable[[Sequence[str]], None] = lambda parts: None
        self._is_checked = "weights" not in given.get("skip_checks", ())
        self._version = ("", 0)
        self._next_version = ""
        self._open = 0  # The number of updates and sessions in progress.
        self._calls_at_begin = 0
        self._own = Described(
            stored="",
            is_exact=False,
            version="",
            is_steady=True,
            is_checked=self._is_checked,
            stored_draft="",
            stored_adapter=None,
        )
        self._own_calls = -1
        self._first_stored = self._described().stored

    @property
    def mark(self) -> int:
        """How often the weights have changed."""
        return self.loaded.changes

    # -- updates

    @contextmanager
    def _updating(self) -> Iterator[Update]:
        update = Update()
        calls = self.loaded.calls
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
        """Begin a session of updates. Until its ``end``, the weights match no others."""
        self._open += 1
        self._calls_at_begin = self.loaded.calls

    def end(self) -> None:
        """End a session.

        If it has loaded no tensor, the weights were written from outside, such as over RDMA.
        """
        if self._open:
            if self._calls_at_begin == self.loaded.calls:
                self.overwritten()
            self._close()

    def _close(self) -> None:
        self._open -= 1
        if self._next_version and not self._open:
            self._version = (self._next_version, self.mark)
            self._next_version = ""

    def overwritten(self) -> None:
        """Mark every tensor as unknown until it is loaded again."""
        self._refresh()
        self.loaded.overwritten()

    def named(self, version: str | None) -> None:
        """Record the operator's version of the weights, or of those that the open update brings."""
        if version is None:
            return
        text = ascii(str(version))[1:-1]
        if len(text) > VERSION_CHARS_MAX:
            suffix = f"#{hashlib.sha256(text.encode()).hexdigest()[:12]}"
            text = text[: VERSION_CHARS_MAX - len(suffix)] + suffix
        if self._open:
            self._next_version = text
        else:
            self._version = text, self.mark

    # -- transfers

    def stamp(self, mark: int | None = None, adapter: Adapter | str | None = None) -> Stamp:
        """Make the stamp that prefill sends with a prompt's last pages.

        * mark: the value of ``self.mark`` when the prompt's computation began.
        """
        own = self._described(adapter, is_steady=mark in (None, self.mark))
        data = msgspec.msgpack.encode(own)
        if len(data) > STAMP_DATA_BYTES:
            # A long version takes the space of ``corners`` and ``is_updated``.
            data = msgspec.msgpack.encode(msgspec.structs.astuple(own)[:-2])
        return Stamp(data, is_required=self._is_checked and not self._is_as_started(own))

    def problem(self, stamp: bytes | None, adapter: Adapter | str | None = None) -> str | None:
        """Return why decode must not use KV with this stamp now, as a failure cause, or None."""
        own = self._described(adapter)
        if stamp is None:
            is_served = self._is_as_started(own) or not own.is_checked
            return None if is_served else f"layout_mismatch: {lacks_stamps('prefill', 'decode')}"
        found, uncompared = _compare(stamp, own)
        if uncompared and not found:
            return self._without_comparing(uncompared)
        return found

    def is_compared(self, stamp: bytes | None, adapter: Adapter | None = None) -> bool:
        """Return whether ``problem`` leaves out no part of the weights for this stamp."""
        prefill = _read(stamp or b"")
        own = self._described(adapter)
        if prefill is None or not (prefill.is_checked and own.is_checked):
            return False
        _, uncompared = _compare(stamp, own)
        return not uncompared

    def _without_comparing(self, parts: tuple[str, ...]) -> str | None:
        _warn(parts, self._own.parts)
        self.on_uncompared(parts)
        return None

    def _is_as_started(self, own: Described) -> bool:
        """Return whether the weights are still those of the start.

        A peer of release 0.2.0 has no stamps. It compares the layouts, which have the weights of
        the start.
        """
        return own.stored == self._first_stored and own.is_steady

    def _described(self, adapter: Adapter | str | None = None, is_steady: bool = True) -> Described:
        if not self._open:
            self._refresh()
        version, mark = self._version
        more: dict[str, object] = {
            # A version names only the weights that were loaded when it was given.
            "version": version if mark == self.mark else "",
            "is_steady": is_steady and not self._open,
        }
        draft = None if self.draft is None else self.draft._described()
        if draft is not None and draft.is_steady:
            parts = _split(draft.parts)
            forms = digests.hashed([part[:FORM_BYTES] for part in parts], FORM_BYTES)
            is_known = bool(parts) and UNKNOWN not in parts
            values = digests.hashed(parts, PART_BYTES - FORM_BYTES)
            more["draft"] = forms + values if is_known else b""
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
        """Digest the samples again after an update, and not after each of its calls, which can
        be thousands.
        """
        if self._own_calls != self.loaded.calls:
            self._own = self._describe()
            self._own_calls = self.loaded.calls

    @abstractmethod
    def _describe(self) -> Described:
        """Return ``_own`` with the digests of what is loaded now."""


class Weights(Stamper):
    """Follows the weights as the engine loads them.

    * given: the engine options.
    * loaded: the record of the model's tensors, after the first load.
    * files, load_format: the engine's settings, which are needed for older peers.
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
        self._has_label = bool(_label(given, load_format))
        self._first_calls = loaded.calls
        if self._has_label:
            loaded.samples = {}
            loaded.corners = {}
        self._first_sizes = {name: sample.nbytes for name, sample in loaded.stored.items()}
        super().__init__(given, loaded)
        self._first_parts = _split(self._own.parts)

    def update(self) -> AbstractContextManager[Update]:
        """Follow one call of the engine.

        If it succeeds without loading a tensor, it has written them otherwise.
        """
        return self._updating()

    def _describe(self) -> Described:
        loaded = self.loaded
        old = _split(self._own.parts)
        by_part = loaded.parts()
        is_first = loaded.calls == self._first_calls
        if any(by_part.values()):
            parts = [digests.digest(samples) for samples in by_part.values()]
        else:
            parts = [UNKNOWN] * len(by_part)
        has_new_form = [part[:FORM_BYTES] for part in parts] != [part[:FORM_BYTES] for part in old]
        replaced = (
            digests.hashed(self._own.parts, 4)
            if has_new_form and UNKNOWN not in old
            else self._own.replaced
        )
        # Release 0.3.0 counts every tensor of the files, so it differs for one that an update has
        # left out or recast.
        sizes = {name: sample.stored.nbytes for found in by_part.values() for name, sample in found}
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
    """Return whether a stamp names the prompt of this request, which has a LoRA adapter.

    The digest in the payload cannot show that, because for older peers it covers the adapter's
    files.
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
    prefill = _read(stamp)
    if prefill is None:
        if not decode.is_checked:
            return None, ()
        why = (
            f"{DIFFERS}: prefill's description of them is unreadable; "
            "run the same kvpoll on both servers"
        )
        return why, ()
    if not (prefill.is_checked and decode.is_checked):
        if prefill.adapter and decode.adapter:
            return _of_adapter(prefill, decode), ()
        return None, ()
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
    if why is None:
        return None, uncompared
    return f"{DIFFERS}: {both}; {why}", uncompared


def _shown(side: Described, has_parts: bool) -> str:
    """Name one server's weights in a message."""
    if not has_parts:
        name = side.stored
    elif UNKNOWN not in _split(side.parts):
        name = digests.hashed(side.parts, 4).hex()
    elif side.corners and not side.is_updated:
        name = digests.hashed(side.corners, 4).hex()
    else:
        name = ""
    version = f" (version {side.version})" if side.version else ""
    return (name or "unknown weights") + version


def _equality(one: bytes, other: bytes) -> dict[str, bool]:
    """Return whether each part is equal, for those that can be compared."""
    rows = zip(PARTS, _split(one), _split(other), strict=False)
    return {part: ours == theirs for part, ours, theirs in rows if _are_comparable(ours, theirs)}


def _by_parts(prefill: Described, decode: Described) -> Verdict:
    """Compare the weights part by part.

    The loaded tensors decide. Where they cannot, the parameters of the start do, until an update.
    """
    seen = _equality(prefill.parts, decode.parts)
    at_start = _equality(prefill.corners, decode.corners)
    equal = seen if prefill.is_updated or decode.is_updated else at_start | seen
    different = [part for part in PARTS if equal.get(part) is False]
    if different:
        return f"they differ in: {', '.join(different)}; load the same weights on both servers", ()
    uncompared = tuple(part for part in PARTS if part not in equal)
    if not uncompared or (prefill.version and decode.version):
        return None, ()
    began_equal = not seen and bool(at_start) and all(at_start.values())
    for side, one, other in (("prefill", prefill, decode), ("decode", decode, prefill)):
        had_peer_weights = one.replaced == digests.hashed(other.parts, 4)
        is_updated_alone = began_equal and one.is_updated and not other.is_updated
        if had_peer_weights or is_updated_alone:
            why = f"{side} has replaced the weights that the other server still has; {NAME_THEM}"
            return why, ()
    if UNKNOWN in _split(prefill.parts + decode.parts) and prefill.version != decode.version:
        return f"only one has a weight version; {NAME_THEM}", ()
    return None, uncompared


def _by_stored(prefill: Described, decode: Described) -> str | None:
    """Compare by ``stored``, for a label or for a peer of release 0.3.0, which does the same."""
    if prefill.stored and prefill.stored == decode.stored:
        return None
    if prefill.is_exact and decode.is_exact:
        return "load the same weights on both servers"
    return None if prefill.version and decode.version else NAME_THEM


def _of_draft(prefill: Described, decode: Described) -> str | None:
    one = prefill.stored_draft
    other = decode.stored_draft
    if prefill.parts and decode.parts:
        if not _are_comparable(prefill.draft, decode.draft):
            return None
        one = prefill.draft.hex()
        other = decode.draft.hex()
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
