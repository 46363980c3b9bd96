"""What must be equal on prefill and decode for a KV cache to mean the same: model settings, weights and the prompt.

A cache of the right shape and the wrong meaning gives wrong tokens and no error. The settings travel in the layout and
are compared before any write (``identify``). The prompt (``digest``) and the weights (``Weights``) travel in the aux
row of each transfer, and are compared before decode starts.

Weights change while a server runs, so an adapter keeps one ``Weights`` in each process that has an endpoint:

    weights = Weights(options, path, revision, cache, load_format)       # raises BadInput if it finds no files
    weights.draft = Weights(options, draft_path, ..., is_draft=True)     # if there is a draft model
    Layout(..., row_bytes=ROW_BYTES + DIGEST_BYTES + STAMP_BYTES, stamped=STAMPED)

It wraps every call in which the engine may change them. The tensors that pass ``model.load_weights`` are sampled. A
call that loads none has written them in another way, and then only a weight version can show that they are equal:

    with weights.update(model) as update:
        result = engine_call()
        update.checkpoint = path, revision, cache    # if it has loaded these files
        update.is_refused = True                     # if it has failed; then no tensors means no change
    weights.begin(); ...; weights.end()              # around several such calls, where the engine has sessions
    weights.named("v2")                              # the engine's weight version, whenever one is given

Prefill stamps the KV with the weights that have computed it. Decode compares the stamp with its weights of the moment
at which it takes the KV, so an update between computing and decoding is seen:

    mark = weights.mark                                          # prefill, before the first forward pass
    transfer.send(pages, last=True, payload=digest(...), stamp=weights.stamp(mark))
    if problem := weights.problem(transfer.stamp()): ...         # decode, at Success: fail in place of commit

Both also take the request's LoRA adapter, as ``adapter_weights`` describes it. A peer of release 0.2.0 has no stamps.
It compares ``Identity.weights``, and is refused while this server's weights are not those that it started with.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from array import array
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from kvpoll.engines import checkpoints
from kvpoll.engines.checkpoints import WHOLE, Sample
from kvpoll.runtime.pools.aux_row import STAMP_BYTES as STAMP_BYTES
from kvpoll.runtime.pools.aux_row import Stamp, lacks_stamps
from kvpoll.runtime.pools.layout import MODEL_CHARS_MAX
from kvpoll.spec.source import BadInput

logger = logging.getLogger("kvpoll.runtime")

SAMPLED: Final = 256
"""How many tensors ``Identity.weights`` covers."""

STAMPED: Final = ("weights of the model",)
"""For ``Layout.stamped``: the traits of ``identify`` that a stamp replaces. An adapter adds its own ones."""

NOT_FROM_FILES: Final = ("remote", "remote_instance", "modelexpress", "tensorizer")
"""The load formats with which an engine's weights need not be those of its model's folder."""

DERIVED_TENSOR: Final = "inv_freq"
"""The end of the names of tensors that some checkpoints have and no engine loads."""

ADAPTER_KEYS: Final = ("lora_alpha", "use_rslora", "alpha_pattern")
"""The keys of a LoRA adapter's configuration that scale its weights."""

VERSION_CHARS_MAX: Final = 48
DIFFERS: Final = "layout_mismatch: weights of the model differs"
SKIP: Final = 'or set the option skip_checks to ["weights"]'

ATTENTION_TENSOR: Final = re.compile(r"attn|attention|mixer")
ROPE_KEY: Final = re.compile(r"rope|rotary|alibi|position_embedding_type")
MATH_KEY: Final = re.compile(r"window|layer_types|chunk_size|_eps|scal|multiplier|softcap|hidden_act|qk_norm|per_tok")
"""The keys of a Hugging Face configuration that change the KV cache, but neither its shape nor the weights."""

DIGEST_BYTES: Final = 32

Traits = tuple[tuple[str, str], ...]


class Identity(NamedTuple):
    """``Layout.weights`` and ``Layout.traits`` of a model, as it is at the start."""

    weights: str
    traits: Traits


def identify(
    given: Mapping[str, Any],
    config: Mapping[str, Any],
    context: int,
    path: str,
    revision: str | None = None,
    cache: str | None = None,
) -> Identity:
    """Describe the served model. The option ``model`` replaces all of it but the RoPE settings.

    config: its Hugging Face configuration, with overrides. context: the longest sequence that the server accepts.
    path: its folder, or its name on Hugging Face. cache: where the engine downloads to.
    """
    rope = ("RoPE configuration", described(_rope(config, context)))
    if given.get("model"):
        return Identity(str(given["model"])[:MODEL_CHARS_MAX], (rope,))
    traits = [rope, ("model configuration", described({key: config[key] for key in config if MATH_KEY.search(key)}))]
    samples = checkpoints.ranges(path, revision, cache)
    if not samples:
        logger.warning("no weights found for %s, so they cannot be compared; set the option model", path)
    # A fine-tune often changes only some projections of the attention, which an even sample can miss.
    attention = checkpoints.head_digest([each for each in samples if ATTENTION_TENSOR.search(each.name)])
    if attention:
        traits.append((STAMPED[0], attention))
    return Identity(checkpoints.head_digest(samples[:: len(samples) // SAMPLED + 1]), tuple(traits))


def described(settings: Mapping[str, Any]) -> str:
    """Settings as the value of a trait: readable, and if they are too long for that, with a digest of all of them."""
    text = json.dumps({key: value for key, value in settings.items() if value is not None}, sort_keys=True, default=str)
    return text if len(text) <= 120 else f"{text[:100]}... #{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def _rope(config: Mapping[str, Any], context: int) -> dict[str, Any]:
    found = {key: value for key, value in config.items() if ROPE_KEY.search(key)}
    if found.get("rope_scaling") == found.get("rope_parameters"):
        found.pop("rope_scaling", None)
    scaling = found.get("rope_parameters") or found.get("rope_scaling") or {}
    kind = scaling.get("rope_type") or scaling.get("type")
    original = scaling.get("original_max_position_embeddings") or config.get("original_max_position_embeddings")
    if kind == "dynamic" or (kind == "yarn" and not original):
        found["max_position_embeddings"] = config.get("max_position_embeddings")
    if kind in ("longrope", "su") and original:  # the server's context length selects the factors of every request
        found["long_context"] = context > original
    return found


@lru_cache(1024)
def adapter(name: str, path: str, instance: Any) -> str:
    """A LoRA adapter, by its weights; by its name if they are not found. instance: changes when it is reloaded."""
    return checkpoints.head_digest(checkpoints.ranges(path)) or name


def digest(prompt: Iterable[int] | None, more: Iterable[str | bytes] = ()) -> bytes:
    """``DIGEST_BYTES`` that tell prompts apart. more: what else the KV depends on, such as an adapter or images."""
    found = hashlib.sha256(array("q", prompt or ()).tobytes())
    for each in more:
        found.update(hashlib.sha256(each.encode() if isinstance(each, str) else each).digest())
    return found.digest()


def adapter_weights(
    path: str, tensors: Mapping[str, Any] | None = None, config: Mapping[str, Any] | None = None
) -> str:
    """A LoRA adapter for a stamp: all its tensors and their scale; "" if they are unknown. Call it when the adapter is
    loaded, because its files may change later. tensors, config: of one that is not loaded from ``path``.
    """
    if tensors is not None:
        samples = {name: checkpoints.of_tensor(tensor) for name, tensor in tensors.items()}
    else:
        samples = checkpoints.of_files(path)
        with suppress(ImportError, OSError, ValueError):
            config = json.loads((checkpoints.folder(path) / "adapter_config.json").read_bytes())
    scale = [(config or {}).get(key) or 0 for key in ADAPTER_KEYS]
    return _named(samples, json.dumps([each if isinstance(each, dict) else float(each) for each in scale]))


# -- weights that change


@dataclass
class Update:
    """One call in which the engine may change the weights. The adapter sets the first three fields.

    checkpoint: path, revision and download folder of the files that the call has loaded. is_refused: it has failed.
    is_hidden: it may also have written tensors without ``load_weights``. loaded: what has passed ``load_weights``.
    """

    checkpoint: tuple[str, str | None, str | None] | None = None
    is_refused: bool = False
    is_hidden: bool = False
    loaded: dict[str, Sample] = field(default_factory=dict)


class _Described(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a stamp. Later releases may only append fields.

    digest: of all samples; "" if one is unknown. is_exact: equal weights would have this digest, so another one proves
    a difference. is_steady: no update was under way. adapter: None without one; "" if it is unknown.
    """

    digest: str
    is_exact: bool
    version: str
    is_steady: bool
    is_checked: bool
    draft: str
    adapter: str | None

    def __str__(self) -> str:
        return (self.digest or "unknown weights") + f" (version {self.version})" * bool(self.version)


class Weights:
    """The weights of one rank's model, through all updates. Use it from one thread; the module's docstring says how.

    It keeps a sample of each tensor under its name in the checkpoint. So the result does not depend on TP sizes, on the
    order of updates or on their source, and a server that is restarted from equal weights matches again.

    given: the engine options. path, revision, cache: as for ``identify``. load_format: the engine's setting. Raises
    BadInput if it finds no weights, unless they are a draft's, which cannot change the tokens.

    mark: changes whenever the weights do. draft: the draft model's weights, compared if both servers have one.
    """

    def __init__(
        self,
        given: Mapping[str, Any],
        path: str,
        revision: str | None = None,
        cache: str | None = None,
        load_format: str = "auto",
        is_draft: bool = False,
    ) -> None:
        self.mark = 0
        self.draft: Weights | None = None
        self._is_checked = "weights" not in given.get("skip_checks", ())
        self._has_label = bool(given.get("model"))
        self._version, self._is_exact = "", True
        self._open, self._updates, self._next_version = 0, 0, ""
        if self._has_label or load_format == "dummy":
            self._samples = {WHOLE: Sample(0, f"model {given.get('model') or 'with dummy weights'}".encode())}
        elif load_format in NOT_FROM_FILES or not self._is_checked:
            self._samples = {}
        else:
            self._samples = _loaded(checkpoints.of_files(path, revision, cache))
        if not self._samples and self._is_checked and not is_draft:
            where = f"the load format {load_format} does not read {path}"
            raise BadInput(
                f"{where if load_format in NOT_FROM_FILES else f'no weights found for {path}'}, so kvpoll cannot "
                f"compare them with the other server's; set the option model to a label for them, {SKIP}"
            )
        self._samples = self._samples or {WHOLE: Sample(0, b"")}
        self._digest = self._first_digest = _named(self._samples)
        self._digest_mark = 0

    # -- updates

    @contextmanager
    def update(self, model: Any) -> Iterator[Update]:
        """Follow one call of the engine that may change the weights of ``model``, a torch module."""
        update = Update()
        self.begin()
        try:
            with _sampling(model, update.loaded):
                yield update
        except BaseException:
            update.is_refused = True
            raise
        finally:
            self._apply(update)
            self.end()

    def begin(self) -> None:
        """A session of updates begins. Until its ``end``, the weights match no others."""
        self._open += 1

    def end(self) -> None:
        """A session ends. If it had no ``update``, the weights were written from outside, such as over RDMA."""
        if not self._open:
            return
        self._open -= 1
        if not self._open:
            if not self._updates:
                self.overwritten()
            self._version = self._next_version or self._version
            self._updates, self._next_version = 0, ""

    def overwritten(self) -> None:
        """Any tensor may have changed. Each is unknown until it is loaded again."""
        self._samples = {name: Sample(each.nbytes, b"") for name, each in self._samples.items()}
        self._changed()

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
            self._version = text

    def _apply(self, update: Update) -> None:
        files = _loaded(checkpoints.of_files(*update.checkpoint)) if update.checkpoint else {}
        self._updates += bool(files or update.loaded or not update.is_refused or self._open == 1)
        if files:
            self._reload(files)
        elif update.is_hidden or not (update.loaded or update.is_refused):
            self.overwritten()
        else:
            self._merge(_loaded(update.loaded))

    def _reload(self, files: dict[str, Sample]) -> None:
        """A checkpoint replaces everything, unless it lacks some of the known tensors."""
        is_whole = WHOLE in files or files.keys() >= self._samples.keys() - {WHOLE}
        if self._has_label or not is_whole:
            self._merge(files)
        elif files != self._samples:
            self._samples, self._is_exact = files, True
            self._changed()

    def _merge(self, samples: dict[str, Sample]) -> None:
        for name, sample in samples.items():
            known = self._samples.get(name)
            if sample != known or not sample.digest:
                # Under another name or dtype than the checkpoint's, equal weights have other samples.
                self._is_exact &= known is not None and known.nbytes == sample.nbytes
                self._samples[name] = sample
                self._changed()

    def _changed(self) -> None:
        self.mark += 1
        self._version = ""

    # -- transfers

    def stamp(self, mark: int | None = None, adapter: str | None = None) -> Stamp:
        """Prefill: the stamp for a prompt's last pages. mark: its value when the prompt's computation began."""
        own = self._described(adapter, mark in (None, self.mark))
        is_as_started = own.digest == self._first_digest and own.is_steady
        return Stamp(msgspec.msgpack.encode(own), is_required=self._is_checked and not is_as_started)

    def problem(self, stamp: bytes | None, adapter: str | None = None) -> str | None:
        """Decode: why KV with this stamp must not be used now, as a cause of failure; or None."""
        own = self._described(adapter)
        if not own.is_checked:
            return None
        if stamp is None:
            is_as_started = own.digest == self._first_digest and own.is_steady
            return None if is_as_started else f"layout_mismatch: {lacks_stamps('prefill', 'decode')}"
        try:
            theirs = msgspec.msgpack.decode(stamp, type=_Described)
        except msgspec.MsgspecError:
            return f"{DIFFERS}: prefill's description of them is unreadable; run the same kvpoll on both servers"
        return _difference(theirs, own) if theirs.is_checked else None

    def _described(self, adapter: str | None, is_steady: bool = True) -> _Described:
        if self._digest_mark != self.mark:
            self._digest, self._digest_mark = _named(self._samples), self.mark
        draft = "" if self.draft is None else self.draft._exact_digest()
        is_exact, is_steady = self._is_exact and bool(self._digest), is_steady and not self._open
        return _Described(self._digest, is_exact, self._version, is_steady, self._is_checked, draft, adapter)

    def _exact_digest(self) -> str:
        own = self._described(None)
        return own.digest if own.is_exact and own.is_steady else ""


def _difference(prefill: _Described, decode: _Described) -> str | None:
    both = f"{DIFFERS}: prefill has {prefill}, decode has {decode}"
    if not prefill.is_steady or not decode.is_steady:
        side = "decode" if prefill.is_steady else "prefill"
        return f"{DIFFERS}: {side} updated them during this request; send it again, {SKIP}"
    are_named = bool(prefill.version and decode.version)
    if are_named and prefill.version != decode.version:
        return f"{both}; give both servers the same weights and weight version"
    if not prefill.digest or prefill.digest != decode.digest:
        if prefill.is_exact and decode.is_exact:
            return f"{both}; load the same weights on both servers"
        if not are_named:
            return f"{both}; if they are equal, give both servers the same weight version, {SKIP}"
    if prefill.draft and decode.draft and prefill.draft != decode.draft:
        drafts = f"prefill has {prefill.draft}, decode has {decode.draft}; load the same draft model on both servers"
        return f"layout_mismatch: cache group 'draft': weights of the model differs: {drafts}"
    if "" in (prefill.adapter, decode.adapter):
        return f"layout_mismatch: the weights of the LoRA adapter were not found; load it from a folder, {SKIP}"
    if prefill.adapter and decode.adapter and prefill.adapter != decode.adapter:
        adapters = f"prefill has {prefill.adapter}, decode has {decode.adapter}; load the same one on both servers"
        return f"layout_mismatch: the LoRA adapter differs: {adapters}"
    return None


@contextmanager
def _sampling(model: Any, loaded: dict[str, Sample]) -> Iterator[None]:
    """Sample the tensors that pass ``model.load_weights``. Those of a call that raises count as unknown."""
    load, had_own = getattr(model, "load_weights", None), "load_weights" in getattr(model, "__dict__", ())
    if load is None:
        yield
        return

    def load_sampled(weights: Iterable[Any], *rest: Any, **more: Any) -> Any:
        names: list[str] = []

        def sampled() -> Iterator[Any]:
            for each in weights:
                names.append(each[0])
                loaded[each[0]] = checkpoints.of_tensor(each[1])
                yield each

        try:
            return load(list(sampled()) if isinstance(weights, list | tuple) else sampled(), *rest, **more)
        except BaseException:
            loaded.update({name: loaded[name]._replace(digest=b"") for name in names})
            raise

    model.load_weights = load_sampled
    try:
        yield
    finally:
        if had_own:
            model.load_weights = load
        else:
            del model.load_weights


def _loaded(samples: dict[str, Sample]) -> dict[str, Sample]:
    return {name: each for name, each in samples.items() if not name.endswith(DERIVED_TENSOR)}


def _named(samples: Mapping[str, Sample], more: str = "") -> str:
    """Sixteen digits for these samples; "" if there are none, or one is unknown."""
    if not samples or not all(each.digest for each in samples.values()):
        return ""
    return hashlib.sha256(msgspec.msgpack.encode([sorted(samples.items()), more])).hexdigest()[:16]
