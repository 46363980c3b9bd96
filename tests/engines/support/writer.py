"""A thread in an engine's worker that changes the weights behind the engine's back."""

import threading

from support.waiting import until


def write_on_signal(model, signal):
    """In the worker: change the embeddings once this file exists, and then delete the file.

    If the file's name is "row", only the row of one token changes.
    """
    if not hasattr(model.model.embed_tokens, "weight"):  # A later pipeline stage has none.
        return
    rows = slice(3, 4) if signal.name == "row" else slice(None)

    def write():
        until(signal.exists, limit_s=600)
        model.model.embed_tokens.weight.data[rows].neg_()
        signal.unlink()

    threading.Thread(target=write, daemon=True).start()


def have_written(signal):
    """In the test: let that thread write, and wait for it."""
    signal.touch()
    until(lambda: not signal.exists())
