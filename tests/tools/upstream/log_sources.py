"""Checks that each text of spec/messages.toml and spec/causes.toml is in its program:
log_sources.py FOLDER ...

The folders hold releases of the engines, and of NIXL with its UCX and Mooncake, whose binaries are
searched.
"""

import errno
import os
import re
import sys
from pathlib import Path

from kvpoll.spec.causes import GAP
from kvpoll.spec.messages import known_messages

SOURCES = {
    "SGLang": ("sglang/srt/**/*.py",),
    "vLLM": ("vllm/distributed/kv_transfer/**/*.py", "vllm/v1/**/*.py", "vllm/config/*.py"),
    "NIXL": ("*nixl*/**/libnixl*.so", "*nixl*/**/libplugin_[UL]*.so", "nixl*/_bindings*.so"),
    "UCX": ("nixl*/**/libuc*.so*",),
    "Mooncake": ("mooncake/engine*.so",),
}
INSERTED = {
    *map(os.strerror, errno.errorcode),
    "ConnectTimeoutError",
    "All connection attempts failed",
}
"""Parts that a program takes from the system or from its HTTP client."""

READ_IN_SOURCE = {
    "Force freed expired request": "vllm-ascend's mooncake_connector.py",
    "Transport retry count exceeded": "UCX's ib_mlx5_log.c; the compiler splits it",
    "cuMemImportFromShareableHandle failed": "Mooncake's nvlink_transport.cpp, which the x86 wheels leave out",
    "cuMemExportToShareableHandle failed": "the same",
    "is not allocated by cuMemCreate": "the same",
    "cannot p2p access device": "the same",
    "failed to enable p2p access": "the same",
    "Failed to get segment descriptor for segment": "Mooncake's transfer_metadata_dump.cpp",
    "NIXL_ERR_REMOTE_DISCONNECT": "NIXL's nixl_enum_strings.cpp",
}


def texts_of(program):
    for name, message in known_messages().items():
        if cause := message.cause:
            yield from (
                (name, text)
                for table in (cause.texts, cause.hints)
                for text in table.get(program, ())
            )
        elif (message.written_by or message.engine) == program:
            yield from ((name, text) for text in message.texts)


def unknown_texts(releases):
    for program, globs in SOURCES.items():
        paths = [
            path for release in releases for each in globs for path in Path(release).glob(each)
        ]
        # joins split literals
        files = [re.sub(rb'"\s*\n\s*f?"', b"", path.read_bytes()) for path in paths]
        for name, text in texts_of(program):
            parts = [part.encode() for part in text.split(GAP) if part not in INSERTED]
            if text not in READ_IN_SOURCE and not any(
                all(part in file for part in parts) for file in files
            ):
                yield f"{name}: no source of {program} has {text!r}"


if __name__ == "__main__":
    sys.exit("\n".join(unknown_texts(sys.argv[1:])) or print("every text is in its program"))
