"""The contents of a stamp, and the rules by which decode compares prefill's with its own.

A transfer needs evidence that each part of the model is equal. For a part that cannot be compared,
that is the operator's weight version, or equal files on two servers that have not been updated.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from kvpoll.engines.weights import digests
from kvpoll.engines.weights.digests import NO_CHECKSUM, PARTS, UNKNOWN, are_comparable, split_parts
from kvpoll.runtime.pools.aux_row import STAMP_DATA_BYTES
from kvpoll.runtime.system.decoding import decodable

DIFFERS: Final = "layout_mismatch: weights of the model differs"
SKIP: Final = 'or set the option skip_checks to ["weights"]'
NAME_THEM: Final = f"if they are equal, give both servers the same weight version, {SKIP}"
LABEL_THEM: Final = "if they are equal, set the option model to the same label on both servers"
WRITTEN_DIRECTLY: Final = (
    f"{DIFFERS}: prefill has unknown weights, because they were written without load_weights; "
    f"{NAME_THEM} on prefill"
)

SHORT_DIGEST_BYTES: Final = 4

UNKNOWN_BASE: Final = b"?"


@decodable
class Description(msgspec.Struct, frozen=True, array_like=True):
    """What a stamp says of one server's weights. The order of the fields is the wire format.

    The first fields describe the weights as their files store them:

    * stored: the digest of the checkpoint, or of the label; "" if a tensor is unknown.
    * is_exact: equal weights would have the same ``stored``, so another one proves a difference.
    * version: the operator's weight version, or "".
    * is_steady: no update was under way.
    * is_checked: the option ``skip_checks`` does not list the weights.
    * stored_draft, stored_adapter: ``stored`` for the draft model and the LoRA adapter, if any.

    The next describe them as the engine has loaded them:

    * parts: ``digests.digest`` of each part, joined; b"" while a label stands for the weights.
    * replaced: the ``short_digest`` of the parts before they last became unknown, or changed their
      form.
    * draft: one digest of all parts of the draft model.
    * adapter, prompt: see ``stamps.Adapter``.
    * corners: ``corners.digest`` at the start.
    * is_updated: the weights may have changed since the start.

    All those cover only samples. The others cover every value:

    * files: ``checkpoints.full_digest``; b"" if a tensor is unknown.
    * checksums: ``digests.checksum_of`` each part, joined.
    * parameters: ``parameters.digest``, until an update.
    * adapter_checksum: see ``stamps.Adapter``.
    * base: if the updates may have left out tensors that kvpoll has never seen, a digest of the
      weights that those are from, or ``UNKNOWN_BASE``. Otherwise b"".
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
    files: bytes = b""
    checksums: bytes = b""
    parameters: bytes = b""
    adapter_checksum: bytes = b""
    base: bytes = b""


class Comparison(NamedTuple):
    """The result of comparing two servers' weights.

    * problem: why the KV is refused, or None.
    * uncompared: the parts for which it is refused because nothing is known of them.
    """

    problem: str | None = None
    uncompared: tuple[str, ...] = ()


def read_stamp(stamp: bytes | None) -> Description | None:
    """Decode a stamp. Returns None if it is missing or unreadable."""
    try:
        return msgspec.msgpack.decode(stamp or b"", type=Description)
    except msgspec.MsgspecError:
        return None


def encode_stamp(own: Description) -> bytes:
    """Encode a stamp. If it is too long, the fields that are needed least give way."""
    omissions: list[dict[str, object]] = []
    if own.parts:  # Every peer that has parts compares those instead.
        omissions.append({"stored": "", "is_exact": False, "stored_draft": ""})
    if own.adapter:
        omissions.append({"stored_adapter": ""})
    omissions.append({"corners": b"", "replaced": b""})
    omissions.append({"files": b""} if own.is_updated else {"parameters": b""})
    data = msgspec.msgpack.encode(own)
    for omitted in omissions:
        if len(data) <= STAMP_DATA_BYTES:
            break
        own = msgspec.structs.replace(own, **omitted)
        data = msgspec.msgpack.encode(own)
    return data


def short_digest(parts: bytes) -> bytes:
    """Return one digest for the digests of all parts."""
    return digests.hashed(parts, SHORT_DIGEST_BYTES)


@lru_cache(256)
def compare(stamp: bytes | None, decode: Description) -> Comparison:
    """Compare prefill's stamp with decode's weights. Both rarely change, hence the cache."""
    prefill = read_stamp(stamp)
    if prefill is None:
        if not decode.is_checked:
            return Comparison()
        return Comparison(
            f"{DIFFERS}: prefill's description of them is unreadable; "
            "retry if prefill has just restarted, or else run the same kvpoll on both servers"
        )
    if not (prefill.is_checked and decode.is_checked):
        # The option skips the model. Two adapters whose tensors are known must still agree.
        has_adapters = bool(prefill.adapter and decode.adapter)
        return Comparison(_adapter_problem(prefill, decode) if has_adapters else None)

    problem, uncompared = _compare_models(prefill, decode)
    problem = problem or _draft_problem(prefill, decode) or _adapter_problem(prefill, decode)
    has_unknown_adapter = "" in _adapter_digests(prefill, decode)
    if problem is None and has_unknown_adapter and not _have_versions(prefill, decode):
        return Comparison(
            "layout_mismatch: the weights of the LoRA adapter were not found; "
            "load it from a folder, or give both servers the same weight version",
            uncompared=("a LoRA adapter",),
        )
    return Comparison(problem, uncompared)


# -- the model


def _compare_models(prefill: Description, decode: Description) -> Comparison:
    for name, side in (("prefill", prefill), ("decode", decode)):
        if not side.is_steady:
            return Comparison(
                f"{DIFFERS}: {name} updated them during this request; send it again, {SKIP}"
            )

    has_parts = bool(prefill.parts and decode.parts)
    if _have_versions(prefill, decode) and prefill.version != decode.version:
        result = Comparison("give both servers the same weights and weight version")
    elif has_parts:
        result = _compare_parts(prefill, decode)
    else:
        result = Comparison(_stored_problem(prefill, decode))
    if result.problem is None:
        return result
    names = ", ".join(
        f"{role} has {_name(side, has_parts)}"
        for role, side in (("prefill", prefill), ("decode", decode))
    )
    return result._replace(problem=f"{DIFFERS}: {names}; {result.problem}")


def _have_versions(prefill: Description, decode: Description) -> bool:
    return bool(prefill.version and decode.version)


def _name(side: Description, has_parts: bool) -> str:
    """Name one server's weights in a message, by the digest that was compared."""
    if not has_parts:
        digest = side.files.hex()
    elif UNKNOWN not in split_parts(side.parts):
        digest = short_digest(side.parts + side.checksums).hex()
    elif side.corners and not side.is_updated:
        digest = short_digest(side.corners + side.parameters).hex()
    else:
        digest = ""
    version = f" (version {side.version})" if side.version else ""
    return (digest or "unknown weights") + version


def _compare_parts(prefill: Description, decode: Description) -> Comparison:
    """Compare the weights part by part.

    The loaded tensors decide. Where they cannot, the parameters of the start do, until an update.
    """
    by_tensors = _equality_of_tensors(prefill, decode)
    by_corners = _equality_of_samples(prefill.corners, decode.corners)
    is_updated = prefill.is_updated or decode.is_updated
    by_parameters = {} if is_updated else _equality_of_parameters(prefill, decode)
    is_equal = by_parameters | by_tensors
    different = [part for part in PARTS if is_equal.get(part) is False]
    if different:
        remedy = "load the same weights on both servers"
        if False not in by_tensors.values():  # Equal weights can be arranged differently.
            remedy += f", or, {LABEL_THEM}"
        return Comparison(f"they differ in: {', '.join(different)}; {remedy}")
    uncompared = tuple(part for part in PARTS if part not in is_equal)
    if not uncompared or _have_versions(prefill, decode):
        return Comparison()
    if not is_updated and _have_same_files(prefill, decode):
        return Comparison()

    only_start_was_equal = not by_tensors and bool(by_corners) and all(by_corners.values())
    for name, side, peer in (("prefill", prefill, decode), ("decode", decode, prefill)):
        had_peers_weights = side.replaced == short_digest(peer.parts)
        is_updated_alone = side.is_updated and not peer.is_updated
        if had_peers_weights or (only_start_was_equal and is_updated_alone):
            return Comparison(
                f"{name} has replaced the weights that the other server still has; {NAME_THEM}"
            )
    if prefill.version or decode.version:
        remedy = f"only one has a weight version; {NAME_THEM}"
    else:
        # A label stands only for the weights of the start.
        remedy = NAME_THEM if is_updated else LABEL_THEM
    return Comparison(f"kvpoll cannot compare: {', '.join(uncompared)}; {remedy}", uncompared)


def _have_same_files(prefill: Description, decode: Description) -> bool:
    return bool(prefill.files) and prefill.files == decode.files


def _equality_of_tensors(prefill: Description, decode: Description) -> dict[str, bool]:
    """Return whether the loaded tensors are equal, for each part of which that is known."""
    by_samples = _equality_of_samples(prefill.parts, decode.parts)
    by_checksums = _equality_of_checksums(prefill.checksums, decode.checksums)
    is_equal = {part: by_checksums[part] for part in by_samples if part in by_checksums}
    # If one side has seen every tensor, equal forms show that the other has too.
    may_lack_tensors = bool(prefill.base and decode.base)
    have_same_base = prefill.base == decode.base != UNKNOWN_BASE
    if may_lack_tensors and not have_same_base:
        is_equal = _differences(is_equal)
    return is_equal | _differences(by_samples)


def _equality_of_parameters(prefill: Description, decode: Description) -> dict[str, bool]:
    """Return whether the first parameters are equal, for each part of which that is known."""
    by_corners = _equality_of_samples(prefill.corners, decode.corners)
    if _have_same_files(prefill, decode):
        # The checksums can still differ, as when only one server has the image encoder.
        return _differences(by_corners)
    return _equality_of_checksums(prefill.parameters, decode.parameters) | _differences(by_corners)


def _equality_of_samples(prefill: bytes, decode: bytes) -> dict[str, bool]:
    parts = zip(PARTS, split_parts(prefill), split_parts(decode), strict=False)
    return {part: one == other for part, one, other in parts if are_comparable(one, other)}


def _equality_of_checksums(prefill: bytes, decode: bytes) -> dict[str, bool]:
    sides = (split_parts(joined, digests.CHECKSUM_BYTES) for joined in (prefill, decode))
    parts = zip(PARTS, *sides, strict=False)
    return {part: one == other for part, one, other in parts if NO_CHECKSUM not in (one, other)}


def _differences(is_equal: dict[str, bool]) -> dict[str, bool]:
    return {part: False for part in is_equal if not is_equal[part]}


def _stored_problem(prefill: Description, decode: Description) -> str | None:
    """Compare by the files, for a label or for ``file_weights.Weights``."""
    if _have_same_files(prefill, decode):
        return None
    if prefill.is_exact and decode.is_exact:
        return "load the same weights on both servers"
    return None if _have_versions(prefill, decode) else NAME_THEM


# -- the draft model and the LoRA adapter


def _draft_problem(prefill: Description, decode: Description) -> str | None:
    if not (prefill.parts and decode.parts):
        on_prefill = prefill.stored_draft
        on_decode = decode.stored_draft
    elif are_comparable(prefill.draft, decode.draft):
        on_prefill = prefill.draft.hex()
        on_decode = decode.draft.hex()
    else:
        return None
    if not _are_known_to_differ(on_prefill, on_decode):
        return None
    return (
        "layout_mismatch: cache group 'draft': weights of the model differs: "
        f"prefill has {on_prefill}, decode has {on_decode}; "
        "load the same draft model on both servers"
    )


def _adapter_digests(prefill: Description, decode: Description) -> tuple[str | None, str | None]:
    """Return the best digests that both sides have. None is no adapter, and "" an unknown one."""
    on_prefill, on_decode = prefill.stored_adapter, decode.stored_adapter
    if prefill.adapter and decode.adapter:
        on_prefill, on_decode = prefill.adapter.hex(), decode.adapter.hex()
    if not on_prefill or on_prefill != on_decode:
        return on_prefill, on_decode
    if bool(prefill.adapter) != bool(decode.adapter):  # Only one checksum is that of the files.
        return "", ""
    return prefill.adapter_checksum.hex(), decode.adapter_checksum.hex()


def _adapter_problem(prefill: Description, decode: Description) -> str | None:
    on_prefill, on_decode = _adapter_digests(prefill, decode)
    if not _are_known_to_differ(on_prefill, on_decode):
        return None
    return (
        f"layout_mismatch: the LoRA adapter differs: prefill has {on_prefill}, "
        f"decode has {on_decode}; load the same one on both servers"
    )


def _are_known_to_differ(on_prefill: str | None, on_decode: str | None) -> bool:
    return bool(on_prefill and on_decode) and on_prefill != on_decode
