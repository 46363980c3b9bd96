"""Follows a server's weights through updates, and makes and checks the stamps of its transfers.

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

``comparison.py`` has the rules of that comparison.
"""

from __future__ import annotations

import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

import msgspec

from kvpoll.engines.weights import checkpoints, corners, digests, parameters, ranks
from kvpoll.engines.weights.comparison import (
    UNKNOWN_BASE,
    WRITTEN_DIRECTLY,
    Description,
    compare,
    encode_stamp,
    read_stamp,
    short_digest,
)
from kvpoll.engines.weights.digests import (
    CHECKSUM_BYTES,
    NO_CHECKSUM,
    PARTS,
    UNKNOWN,
    forms_of,
    split_parts,
)
from kvpoll.runtime.pools.aux_row import UNSTAMPED_DECODE, Stamp

if TYPE_CHECKING:
    from kvpoll.engines.weights.direct_writes import Probe
    from kvpoll.engines.weights.tensors import Loaded

NOT_FROM_FILES: Final = ("remote", "remote_instance", "modelexpress", "mx", "tensorizer")
"""The load formats with which an engine's weights need not be those of its model's folder."""

ADAPTER_KEYS: Final = ("lora_alpha", "use_rslora", "alpha_pattern")
"""The keys of a LoRA adapter's configuration that scale its weights."""

VERSION_CHARS_MAX: Final = 48
"""A longer weight version is shortened, since a stamp has little room."""

ADAPTER_DIGEST_BYTES: Final = 8
"""The size in a stamp of an adapter's digest, and of its prompt's."""

CHECKSUM_MARK: Final = " checksum "
"""In an adapter's description as text, this precedes its checksum."""

EMPTY_BASE: Final = digests.hashed("no weights", CHECKSUM_BYTES)
"""The ``Description.base`` of dummy or discarded weights, which serve nothing until all are loaded.
"""

Files = tuple[str, str | None, str | None]
"""The path, revision and download folder of a model."""


class Adapter(NamedTuple):
    """Describes a LoRA adapter.

    * digest: the digest of its tensors and their scale; empty if they are unknown.
    * stored: the same, from its files.
    * prompt: the request's digest without the adapter, if the engine uses ``has_prompt``.
    * checksum: covers every value of its tensors, or else of its files.
    """

    digest: bytes = b""
    stored: str = ""
    prompt: bytes = b""
    checksum: bytes = b""

    @classmethod
    def of(
        cls, samples: Mapping[str, digests.Sample], config: Mapping[str, Any], path: str = ""
    ) -> Adapter:
        """Describe an adapter that the engine has just loaded, from the folder ``path`` if any."""
        scale = scale_of(config)
        as_loaded = {name: sample.stored for name, sample in samples.items()}
        in_files = checkpoints.of_files(checkpoints.ranges(path), as_loaded) if path else {}
        stored = checkpoints.digest(in_files or as_loaded, scale)
        tensors = digests.digest(samples.items()) if samples else UNKNOWN
        if tensors == UNKNOWN:
            return cls(stored=stored, checksum=checkpoints.full_digest(in_files)[:CHECKSUM_BYTES])
        return cls(
            digest=digests.hashed([tensors, scale], ADAPTER_DIGEST_BYTES),
            stored=stored,
            checksum=digests.checksum_of(samples.items()),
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


def stored_at_start(
    given: Mapping[str, Any],
    files: Files,
    load_format: str,
    loaded: dict[str, checkpoints.Sample],
    group: ranks.RankGroup | None = None,
) -> dict[str, checkpoints.Sample]:
    """Return the first ``Record.stored``: a label, else the files, else the loaded tensors."""
    if label := _label(given, load_format):
        text = f"model {label}".encode()
        return {checkpoints.WHOLE: checkpoints.Sample(nbytes=0, digest=text, checksum=text)}
    path, _, _ = files
    if path and _is_checked(given) and load_format not in NOT_FROM_FILES:
        in_files = checkpoints.of_files(checkpoints.ranges(*files), loaded, group)
        if in_files:
            return in_files
    return loaded or {checkpoints.WHOLE: checkpoints.UNKNOWN_SAMPLE}


def _label(given: Mapping[str, Any], load_format: str) -> str:
    """Return the name that stands for the first weights in place of their samples, or ""."""
    default = "with dummy weights" if load_format == "dummy" else ""
    return given.get("model") or default


def _is_checked(given: Mapping[str, Any]) -> bool:
    return "weights" not in given.get("skip_checks", ())


class _Version(NamedTuple):
    """The operator's version of the weights, and the ``Stamper.mark`` of the weights it names."""

    text: str
    mark: int


class Stamper(ABC):
    """Makes and compares the stamps of one rank's model. Use it from one thread.

    * draft: the draft model's weights, which are compared if both servers have one.
    * on_uncompared: gets the parts that could not be compared, for each transfer that this refuses.
    * probe: notices direct writes. An adapter sets it once the process may run code of others.
    """

    def __init__(self, given: Mapping[str, Any], loaded: digests.Record) -> None:
        self.loaded = loaded
        self.draft: Self | None = None
        self.on_uncompared: Callable[[Sequence[str]], None] = lambda parts: None
        self.probe: Probe | None = None
        self._is_checked = _is_checked(given)
        self._version = _Version(text="", mark=0)
        self._next_version = ""  # It takes effect when the last open update ends.
        self._open_updates = 0  # Sessions count too.
        self._calls_at_begin = 0
        self._is_written_directly = False  # It lasts until every part has been loaded again.

        # The description of the model alone, and the value of ``loaded.calls`` when it was made.
        self._own = Description(
            stored="",
            is_exact=False,
            version="",
            is_steady=True,
            is_checked=self._is_checked,
            stored_draft="",
            stored_adapter=None,
        )
        self._own_calls = -1
        self._refresh()

    @property
    def mark(self) -> int:
        """How often the weights have changed."""
        return self.loaded.changes

    # -- updates

    @contextmanager
    def _updating(self) -> Iterator[Update]:
        update = Update()
        self.stop_probe()
        calls_before = self.loaded.calls
        self._open_updates += 1
        try:
            yield update
        except BaseException:
            update.is_refused = True
            raise
        finally:
            # An update that succeeds without loading a tensor has written them in another way.
            has_loaded = self.loaded.calls != calls_before
            if update.is_hidden or not (has_loaded or update.is_refused):
                self.overwritten()
            self._close()

    def begin(self) -> None:
        """Begin a session of updates. Until its ``end``, the weights match no others."""
        self.stop_probe()
        self._open_updates += 1
        self._calls_at_begin = self.loaded.calls

    def end(self) -> None:
        """End a session.

        If it has loaded no tensor, the weights were written from outside, such as over RDMA.
        """
        if self._open_updates:
            if self._calls_at_begin == self.loaded.calls:
                self.overwritten()
            self._close()

    def _close(self) -> None:
        self._open_updates -= 1
        if self._next_version and not self._open_updates:
            self._version = _Version(self._next_version, self.mark)
            self._next_version = ""
        self.restart_probe()

    def stop_probe(self) -> None:
        """Check for a direct write, before a call that may change the weights."""
        self.look_for_writes()
        if self.probe is not None:
            self.probe.stop()

    def look_for_writes(self) -> None:
        """Compare every value now. Call it where the engine learns that a write is complete."""
        self._check_probe(reads_all=True)

    def restart_probe(self) -> None:
        """Accept the values that such a call has left."""
        if self.probe is not None and not self._is_changing():
            self.probe.restart()

    def _check_probe(self, reads_all: bool) -> None:
        if self.probe is None or self._is_changing():
            return
        if self.probe.has_found_write(reads_all):
            self.overwritten()
            self._is_written_directly = True
            self.probe.restart()

    def _is_changing(self) -> bool:
        return bool(self._open_updates or self.loaded.open_loads)

    def overwritten(self) -> None:
        """Mark every tensor as unknown until it is loaded again."""
        self._refresh()  # ``Description.replaced`` needs the last digests that were known.
        self.loaded.overwritten()

    def named(self, version: str | None) -> None:
        """Record the operator's version of the weights, or of those that the open update brings."""
        if version is None:
            return
        text = _fitted(str(version))
        if self._open_updates:
            self._next_version = text
        else:
            # Noticed later, an earlier write would clear this version.
            self.look_for_writes()
            self._version = _Version(text, self.mark)

    # -- transfers

    def stamp(self, mark: int | None = None, adapter: Adapter | str | None = None) -> Stamp:
        """Make the stamp that prefill sends with a prompt's last pages.

        * mark: the value of ``self.mark`` when the prompt's computation began.
        """
        own = self._current(adapter, is_steady=mark in (None, self.mark))
        return Stamp(encode_stamp(own), is_required=self._is_checked)

    def refusal(self) -> str | None:
        """Return why this prefill rank must not send the KV that it has just stamped, or None.

        A decode rank gets the stamp of one prefill rank, whose own share may be unchanged.
        """
        is_refused = self._is_written_directly and self._is_checked and not self._own_version()
        return WRITTEN_DIRECTLY if is_refused else None

    def problem(self, stamp: bytes | None, adapter: Adapter | str | None = None) -> str | None:
        """Return why decode must not use KV with this stamp now, as a failure cause, or None."""
        own = self._current(adapter)
        if stamp is None:  # A stamped decode would have refused such a prefill.
            return f"layout_mismatch: {UNSTAMPED_DECODE}" if own.is_checked else None
        comparison = compare(stamp, own)
        if comparison.uncompared:
            self.on_uncompared(comparison.uncompared)
        return comparison.problem

    def is_compared(self, stamp: bytes | None) -> bool:
        """Return whether ``problem`` checks the weights for this stamp, and does not skip them."""
        prefill = read_stamp(stamp)
        return prefill is not None and prefill.is_checked and self._is_checked

    def _current(self, adapter: Adapter | str | None = None, is_steady: bool = True) -> Description:
        """Describe the weights of this moment, with the draft model and a request's adapter."""
        if self.probe is not None and self.probe.is_due():
            self._check_probe(reads_all=False)
        is_changing = self._is_changing()
        if not is_changing:
            self._refresh()
        return msgspec.structs.replace(
            self._own,
            version=self._own_version(),
            is_steady=is_steady and not is_changing,
            **self._draft_fields(),
            **_adapter_fields(adapter),
        )

    def _own_version(self) -> str:
        """Return the version, which names only the weights that were loaded when it was given."""
        return self._version.text if self._version.mark == self.mark else ""

    def _draft_fields(self) -> dict[str, Any]:
        if self.draft is None:
            return {}
        draft = self.draft._current()
        if not draft.is_steady:
            return {}
        return {
            "draft": digests.combined(split_parts(draft.parts)),
            "stored_draft": draft.stored if draft.is_exact else "",
        }

    def _refresh(self) -> None:
        """Digest the samples again if they have changed.

        This waits until it is needed, because one update can be thousands of calls.
        """
        if self._own_calls != self.loaded.calls:
            self._own = self._describe()
            self._own_calls = self.loaded.calls
            self._is_written_directly &= UNKNOWN in split_parts(self._own.parts)

    @abstractmethod
    def _describe(self) -> Description:
        """Return ``_own`` with the digests of what is loaded now."""


def _fitted(version: str) -> str:
    """Return a weight version in ASCII, shortened if need be so that it stays distinct."""
    text = ascii(version)[1:-1]  # Without the quotes.
    if len(text) <= VERSION_CHARS_MAX:
        return text
    suffix = f"#{hashlib.sha256(text.encode()).hexdigest()[:12]}"
    return text[: VERSION_CHARS_MAX - len(suffix)] + suffix


def _adapter_fields(adapter: Adapter | str | None) -> dict[str, Any]:
    if adapter is None:
        return {}
    if isinstance(adapter, str):  # It is from ``file_weights.adapter_weights``.
        stored, _, checksum = adapter.partition(CHECKSUM_MARK)
        return {"stored_adapter": stored, "adapter_checksum": bytes.fromhex(checksum)}
    return {
        "stored_adapter": adapter.stored,
        "adapter": adapter.digest,
        "adapter_checksum": adapter.checksum,
        "prompt": adapter.prompt[:ADAPTER_DIGEST_BYTES],
    }


class Weights(Stamper):
    """Follows the weights as the engine loads them.

    * given: the engine options.
    * loaded: the record of the model's tensors, after the first load.
    * files, load_format: the engine's settings. The files stand for parts that cannot be compared.
    * group: the ranks that share the reading of the files. With it, creating this is a collective.
    """

    loaded: Loaded

    def __init__(
        self,
        given: Mapping[str, Any],
        loaded: Loaded,
        files: Files = ("", None, None),
        load_format: str = "auto",
        group: ranks.RankGroup | None = None,
    ) -> None:
        loaded.started()
        loaded.stored = stored_at_start(given, files, load_format, loaded.stored, group)
        self._has_label = bool(_label(given, load_format))
        self._first_calls = loaded.calls
        # The parts that the model is known to have. A tied head has no tensor of its own.
        names = [*(loaded.corners or ()), *(name for name, _ in chain(*loaded.parts().values()))]
        self._present = set(map(digests.part_of, names)) - {"output head"}
        if self._has_label:
            loaded.samples = {}
            loaded.corners = {}
            loaded.blocks = {}
        self._is_start_seen = bool(loaded.samples)
        self._first_sizes = {name: sample.nbytes for name, sample in loaded.stored.items()}
        super().__init__(given, loaded)
        self._first_digests = self._own.parts, self._own.checksums
        self._base = EMPTY_BASE if load_format == "dummy" else _base_of(self._own)

    def update(self) -> AbstractContextManager[Update]:
        """Follow one call of the engine.

        If it succeeds without loading a tensor, it has written them otherwise.
        """
        return self._updating()

    def overwritten(self) -> None:
        """Mark every tensor as unknown until it is loaded again."""
        super().overwritten()
        self._base = UNKNOWN_BASE

    def discarded(self) -> None:
        """Like ``overwritten``, for weights whose memory was freed or filled with noise."""
        self.overwritten()
        self._base = EMPTY_BASE

    def _describe(self) -> Description:
        loaded = self.loaded
        previous = self._own
        is_first = loaded.calls == self._first_calls
        samples_by_part = loaded.parts().values()
        parts = self._part_digests(samples_by_part)
        has_known_part = any(part != UNKNOWN for part in parts)
        checksums = b"".join(map(digests.checksum_of, samples_by_part)) if has_known_part else b""
        joined = b"".join(parts)
        is_updated = not is_first and (
            UNKNOWN in parts or (joined, checksums) != self._first_digests
        )

        # Parts of a new form cannot be compared with those of a peer that has not been updated. The
        # peer's weights can still be recognized as the ones that were replaced here.
        previous_parts = split_parts(previous.parts)
        replaced = previous.replaced
        if forms_of(parts) != forms_of(previous_parts) and UNKNOWN not in previous_parts:
            replaced = short_digest(previous.parts)

        # ``stored`` counts every tensor of the files, so it differs even for equal weights if an
        # update has left one out or recast it.
        sizes = {name: sample.stored.nbytes for name, sample in chain(*samples_by_part)}
        has_tensors_of_files = is_first or sizes == self._first_sizes
        stored = checkpoints.digest(loaded.stored)
        return msgspec.structs.replace(
            previous,
            stored=stored,
            is_exact=bool(stored) and has_tensors_of_files,
            parts=b"" if self._has_label and is_first else joined,
            replaced=replaced,
            corners=corners.digest(loaded.corners or {}) if is_first else previous.corners,
            is_updated=is_updated,
            files=checkpoints.full_digest(loaded.stored),
            checksums=checksums,
            parameters=b"" if is_updated else parameters.digest(loaded.blocks),
            base=b"" if is_first or loaded.has_every_tensor() else self._base,
        )

    def _part_digests(self, by_part: Collection[list[tuple[str, digests.Sample]]]) -> list[bytes]:
        if not any(by_part):  # The loader has bypassed ``load_weights``.
            return [UNKNOWN] * len(PARTS)
        # After such a start, an update may leave out a part, which then is still unknown.
        unseen = set() if self._is_start_seen else self._present
        return [
            UNKNOWN if part in unseen and not samples else digests.digest(samples)
            for part, samples in zip(PARTS, by_part, strict=True)
        ]


def _base_of(first: Description) -> bytes:
    """Return ``Description.base`` for the weights of the start."""
    summed = split_parts(first.parameters, CHECKSUM_BYTES)
    evidence = first.parameters if summed and NO_CHECKSUM not in summed else first.files
    return digests.hashed(evidence, CHECKSUM_BYTES) if evidence else UNKNOWN_BASE


def has_prompt(stamp: bytes | None, adapter: Adapter | None) -> bool:
    """Return whether a stamp names the prompt of this request, which has a LoRA adapter.

    The digest in the payload cannot show that, because it covers the adapter's files, and equal
    adapters can come from different files.
    """
    prefill = read_stamp(stamp)
    if prefill is None or adapter is None or not prefill.prompt:
        return False
    return prefill.prompt == adapter.prompt[:ADAPTER_DIGEST_BYTES]
