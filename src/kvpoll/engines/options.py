"""What a person can set of kvpoll inside a serving engine: the same names in every engine, and what they mean."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from array import array
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime import KVPool, Settings
from kvpoll.runtime.pools.layout import MODEL_CHARS_MAX
from kvpoll.spec.source import BadInput, nearest
from kvpoll.statemachine.mapping import Sizes

AS_THEY_ARE: Final = ("transport", "options", "numbers", "host", "advertise")
"""Those that ``Settings`` knows by the same name."""

OPTIONS: Final = (
    *AS_THEY_ARE, "name", "model", "secret_file", "token_file", "monitored", "trace", "metrics_port", "stage"
)  # fmt: skip

SAMPLED, SAMPLE_BYTES = 256, 4096
"""Of so many tensors so much is read to tell weights apart."""

DIGEST_BYTES: Final = 32
OTHER_PROMPT: Final = "prefill has computed another prompt: two requests had one room, or its answers were mixed up"

SWITCH_S: Final = 0.0005
"""After so long a scheduler that does not rest lets the endpoint's thread go on. By default Python takes ten times as
long, and a hand-over needs several turns on either side.
"""


def check(given: Mapping[str, Any], where: str, *more: str) -> None:
    """Raises BadInput for an option that there is none of. where: it was given. more: options of this engine alone."""
    if not isinstance(given.get("numbers", {}), dict):
        raise BadInput(f'{where}: numbers is {given["numbers"]!r}; write {{"waiting_timeout_s": 30}}')
    known = (*OPTIONS, *more)
    for name in given:
        if name not in known:
            raise BadInput(f"{where}: unknown option {name!r}{nearest(name, known)}")


def settings(given: Mapping[str, Any], pool: KVPool, bootstrap: str = "", name: str = "") -> Settings:
    """Of one endpoint. bootstrap: address of prefill's own server. name: of decode, where none is given. Each tensor
    parallel rank writes a trace of its own.
    """
    secret, tp, size = read(given, "secret"), pool.layout.tp_rank, pool.layout.tp_size
    more = {option: given[option] for option in AS_THEY_ARE if option in given}
    trace = Path(given["trace"]) if given.get("trace") else None
    return Settings(
        pool.layout, pool=pool, bootstrap=bootstrap, name="" if bootstrap else given.get("name", name),
        secret=secret.encode(errors="surrogateescape") if secret else None,
        token=read(given, "token"), monitored=bool(given.get("monitored")),
        trace=trace.with_suffix(f".tp{tp}{trace.suffix}") if trace is not None and tp else trace,
        sizes=Sizes(tp=size), tp=tp, epoch=engine_epoch() if size > 1 else None, **{"transport": "tcp", **more},
    )  # fmt: skip


def engine_epoch() -> int:
    """The same number for all ranks of an engine, larger in its next life: when the process began that started them, in
    microseconds since 1970.
    """
    ticks = int(Path(f"/proc/{os.getppid()}/stat").read_text(encoding="ascii").rpartition(")")[2].split()[19])
    booted = next(line for line in Path("/proc/stat").read_text(encoding="ascii").splitlines() if line[:5] == "btime")
    return int(booted.split()[1]) * 10**6 + ticks * 10**6 // os.sysconf("SC_CLK_TCK")


def begin(endpoint: Any, given: Mapping[str, Any]) -> None:
    """What an endpoint does besides: serve its metrics, and suffer what is staged (``kvpoll run --engine``)."""
    sys.setswitchinterval(min(SWITCH_S, sys.getswitchinterval()))
    if "metrics_port" in given:
        endpoint.serve_metrics(given["metrics_port"] + endpoint.settings.tp)
    if "stage" in given:
        from kvpoll.staging.cluster.staged import join

        endpoint.do(join, endpoint.host, given["stage"])


def weights(given: Mapping[str, Any], path: str, revision: str | None = None, cache: str | None = None) -> str:
    """Twelve digits that are the same for the same weights, however they are split into files: from the beginnings of
    ``SAMPLED`` tensors. "" where no safetensors are found. Where weights differ and KV does not, the option ``model``
    says it better. path: folder of the model, or its name on Hugging Face. cache: where the engine keeps those.
    """
    if given.get("model"):
        return str(given["model"])[:MODEL_CHARS_MAX]
    try:
        if not Path(path).is_dir():
            from huggingface_hub import snapshot_download

            path = snapshot_download(path, revision=revision, cache_dir=cache, local_files_only=True)
        tensors = [place for file in Path(path).glob("*.safetensors") for place in _tensors(file)]
    except (ImportError, OSError, ValueError):
        return ""
    digest = hashlib.sha256()
    for name, file, begin, end in sorted(tensors)[:: len(tensors) // SAMPLED + 1]:
        with file.open("rb") as opened:
            opened.seek(begin)
            digest.update(name.encode() + opened.read(min(end - begin, SAMPLE_BYTES)))
    return digest.hexdigest()[:12] if tensors else ""


def digest(prompt: Iterable[int] | None) -> bytes:
    """``DIGEST_BYTES`` that tell prompts apart, by their tokens: prefill says them before all else beside the KV.
    Images and adapters are not in it, since the two sides may have other names for the same ones.
    """
    return hashlib.sha256(array("q", prompt or ()).tobytes()).digest()


def told(transfer: Any, prompt: bytes) -> bytes | None:
    """What else prefill has said beside the KV of this prompt; None where it was another one's."""
    said = transfer.aux()
    return said.payload[DIGEST_BYTES:] if said is not None and said.payload[:DIGEST_BYTES] == prompt else None


def _tensors(file: Path) -> list[tuple[str, Path, int, int]]:
    """Name of each tensor in a file of safetensors, and from where to where it lies."""
    with file.open("rb") as opened:
        size = int.from_bytes(opened.read(8), "little")
        header = json.loads(opened.read(size))
    header.pop("__metadata__", None)
    places = ((name, *about["data_offsets"]) for name, about in header.items())
    return [(name, file, 8 + size + begin, 8 + size + end) for name, begin, end in places]


def read(given: Mapping[str, Any], what: str) -> str | None:
    """The secret or token in the file that the options name. Raises BadInput."""
    path = given.get(f"{what}_file")
    try:
        return None if path is None else Path(path).read_bytes().decode(errors="surrogateescape").strip()
    except OSError as error:
        raise BadInput(f"{what}_file: {path}: {error.strerror}; give one that the server can read") from None
