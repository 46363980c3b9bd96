"""Describes an engine's weights by its checkpoint files, also across updates.

This is ``identity.Weights``:

    weights = Weights(options, path)
    with weights.update(model) as update:            # around each call that may change them
        engine_call()
        update.checkpoint = path, revision, cache    # if it has loaded these files

Sessions, versions, stamps and their comparison are those of ``stamps``. Only updates from tensors
need torch.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from kvpoll.engines.weights import checkpoints, digests, stamps
from kvpoll.engines.weights.checkpoints import UNKNOWN_SAMPLE, WHOLE, Sample, without_derived
from kvpoll.engines.weights.comparison import SKIP, Description
from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    import torch

    from kvpoll.engines.weights.tensors import NamedTensor


@dataclass
class Update:
    """Describes one call in which the engine may change the weights.

    * checkpoint: the path, revision and download folder of the files that the call has loaded.
    * is_refused, is_hidden: as in ``stamps.Update``.
    * loaded: the samples of the tensors that have passed ``load_weights``.
    """

    checkpoint: tuple[str, str | None, str | None] | None = None
    is_refused: bool = False
    is_hidden: bool = False
    loaded: dict[str, Sample] = field(default_factory=dict)


class Weights(stamps.Stamper):
    """Follows the weights of one rank's model. Use it from one thread.

    * given: the engine options.
    * path: the model's folder, or its name on Hugging Face.
    * revision, cache: the revision of that name, and where the engine downloads to.
    * load_format: the engine's setting.

    Raises BadInput if it finds no weights, unless they are a draft model's.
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
        record = digests.Record()
        self._is_exact = True
        self._has_label = bool(given.get("model"))
        record.stored = stamps.stored_at_start(given, (path, revision, cache), load_format, {})
        super().__init__(given, record)
        if not self._own.stored and self._is_checked and not is_draft:
            raise BadInput(
                f"no weights found for {path} with the load format {load_format}, so kvpoll "
                "cannot compare them with the other server's; "
                f"set the option model to a label for them, {SKIP}"
            )

    @contextmanager
    def update(self, model: object) -> Iterator[Update]:
        """Follow one call of the engine that may change the weights of a torch module."""
        update = Update()
        with self._updating() as outcome:
            try:
                with _sampling(model, update.loaded):
                    yield update
            finally:
                files = _of_files(*update.checkpoint) if update.checkpoint else {}
                outcome.is_refused = update.is_refused
                outcome.is_hidden = update.is_hidden and not files
                is_checkpoint = bool(files) and not self._has_label
                self._record(without_derived(files or update.loaded), is_checkpoint)

    def _record(self, new: dict[str, Sample], is_checkpoint: bool) -> None:
        """Record the samples of an update."""
        record = self.loaded
        old = without_derived(record.stored)
        has_every_tensor = WHOLE in new or new.keys() >= old.keys() - {WHOLE}
        if is_checkpoint and has_every_tensor:
            record.stored = new
            self._is_exact = True
        else:
            record.stored = old | new
            # Under another name or dtype than the checkpoint's, equal weights have other samples.
            for name, sample in new.items():
                if name not in old or old[name].nbytes != sample.nbytes:
                    self._is_exact = False
        if new:
            record.calls += 1
        has_unknown = not all(sample.digest for sample in new.values())
        if record.stored != old or has_unknown:
            record.changes += 1

    def _describe(self) -> Description:
        stored = checkpoints.digest(self.loaded.stored)
        return msgspec.structs.replace(
            self._own,
            stored=stored,
            is_exact=self._is_exact and bool(stored),
            files=checkpoints.full_digest(self.loaded.stored),
        )


def adapter_weights(
    path: str,
    tensors: Mapping[str, torch.Tensor] | None = None,
    config: Mapping[str, Any] | None = None,
) -> str:
    """Describe a LoRA adapter for a stamp. Returns "" if its weights are unknown.

    * tensors, config: those of an adapter that is not loaded from ``path``.
    """
    if tensors is None:
        with suppress(ImportError, OSError, ValueError):
            file = checkpoints.folder(path) / "adapter_config.json"
            config = json.loads(file_limits.SETTINGS.read(file))
        samples = _of_files(path)
    else:
        samples = {name: _of_tensor(tensor) for name, tensor in tensors.items()}
    stored = checkpoints.digest(samples, stamps.scale_of(config or {}))
    checksum = checkpoints.full_digest(samples)[: digests.CHECKSUM_BYTES]
    return f"{stored}{stamps.CHECKSUM_MARK}{checksum.hex()}" if stored else ""


def weights_digest(path: str, revision: str | None = None, cache: str | None = None) -> str:
    """Return a digest of every byte of a checkpoint's tensors, for ``Layout.weights``.

    The arguments are those of ``Weights``. Raises BadInput if it finds no weights.
    """
    digest = checkpoints.full_digest(_of_files(path, revision, cache))
    if not digest:
        raise BadInput(f"no weights found for {path}; give a model's folder, or download it first")
    return digest.hex()


@contextmanager
def _sampling(model: Any, loaded: dict[str, Sample]) -> Iterator[None]:
    """Sample the tensors that pass ``model.load_weights``.

    After a call that raises, they count as unknown.
    """
    load = getattr(model, "load_weights", None)
    if load is None:
        yield
        return

    def sampled(entry: NamedTensor) -> NamedTensor:
        name, tensor = entry[:2]
        loaded[name] = _of_tensor(tensor)
        return entry

    def load_sampled(weights: Iterable[NamedTensor], *rest: object, **kwargs: object) -> object:
        try:
            passing: Iterable[NamedTensor] = map(sampled, weights)
            if isinstance(weights, list | tuple):  # A loader may go through a list twice.
                passing = list(passing)
            return load(passing, *rest, **kwargs)
        except BaseException:
            loaded.update({name: sample._replace(digest=b"") for name, sample in loaded.items()})
            raise

    had_instance_attribute = "load_weights" in vars(model)
    model.load_weights = load_sampled
    try:
        yield
    finally:
        if had_instance_attribute:
            model.load_weights = load
        else:
            del model.load_weights


def _of_files(
    path: str, revision: str | None = None, cache: str | None = None
) -> dict[str, Sample]:
    return checkpoints.of_files(checkpoints.ranges(path, revision, cache), {})


def _of_tensor(tensor: torch.Tensor) -> Sample:
    from kvpoll.engines.weights.tensors import sample  # It imports torch, which is optional.

    return sample(tensor, tensor.dtype).stored if hasattr(tensor, "dtype") else UNKNOWN_SAMPLE
