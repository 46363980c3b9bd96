"""Checks that each text of sim/logs/messages.toml is in the source of some release: log_sources.py RELEASE_FOLDER ..."""

import re
import sys
from pathlib import Path

from kvpoll.sim.logs.messages import GAP, known_messages

SOURCES = {
    "SGLang": ("sglang/srt/disaggregation/**/*.py", "sglang/srt/managers/**/*.py", "sglang/srt/utils/watchdog.py"),
    "vLLM": ("vllm/distributed/kv_transfer/**/*.py", "vllm/v1/core/sched/*.py"),
}


def unknown_texts(releases):
    for engine, globs in SOURCES.items():
        paths = [path for release in releases for each in globs for path in Path(release).glob(each)]
        files = [re.sub(r'"\s*\n\s*f?"', "", path.read_text()) for path in paths]  # joins split literals
        for message in known_messages().values():
            for text in message.texts if message.engine == engine and not message.written_by else ():
                if not any(all(part in file for part in text.split(GAP)) for file in files):
                    yield f"{message.name}: no source of {engine} has {text!r}"


if __name__ == "__main__":
    sys.exit("\n".join(unknown_texts(sys.argv[1:])) or print("every text is in an engine's source"))
