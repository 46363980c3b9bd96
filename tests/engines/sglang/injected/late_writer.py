"""A custom weight loader for SGLang, which leaves a thread that writes later."""

from pathlib import Path

from engines.support.writer import write_on_signal


def start(model, named_tensors):
    """Start that thread. The first tensor's name is the path of its signal."""
    write_on_signal(model, Path(named_tensors[0][0]))
