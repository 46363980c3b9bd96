"""Checks that decode uses only KV that was computed with its own weights, also across updates.

KV of other weights has the right shape, and gives wrong tokens without an error. So each server
reads its weights, prefill sends a digest of them with each transfer (the *stamp*), and decode
compares that with its own.

Each tensor has a *sample* of a few values, which every rank takes, and a *checksum* of all values,
which the ranks share. In the order in which the data flows:

* ``tensors`` reads each tensor that passes the model's ``load_weights``.
* ``checksums`` sums it, and ``ranks`` lets the ranks share that work.
* ``corners`` samples the model's parameters, and ``parameters`` sums them, for loaders that bypass
  that method.
* ``extensions`` refuses other code that could write the parameters later. Where the operator allows
  it, ``direct_writes`` looks for such writes. ``plugins`` lists those that are harmless.
* ``digests`` reduces all that to one digest for each part of the model.
* ``stamps`` follows updates, and makes the stamps. Start reading there.
* ``comparison`` has the contents of a stamp, and decides whether two agree.

Two modules describe weights by their files instead:

* ``checkpoints`` reads the files, which stand for weights that cannot be compared otherwise.
* ``file_weights`` makes stamps from them, for an engine that embeds the runtime.

Reading files needs no torch. ``engines.identity`` covers the model's settings and the prompt.
"""
