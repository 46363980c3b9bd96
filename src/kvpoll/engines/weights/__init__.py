"""Checks that decode uses only KV that was computed with its own weights, also across updates.

KV of other weights has the right shape, and gives wrong tokens without an error. So each server
samples its weights, prefill sends a digest of its samples with each transfer (the *stamp*), and
decode compares that with its own. In the order in which the data flows:

* ``tensors`` samples each tensor that passes the model's ``load_weights``.
* ``corners`` samples the model's parameters, for loaders that bypass that method.
* ``digests`` reduces the samples to one digest for each part of the model.
* ``stamps`` follows updates, and makes the stamps. Start reading there.
* ``comparison`` has the contents of a stamp, and decides whether two agree.

Two modules describe weights by their files instead:

* ``checkpoints`` samples the files, as peers of releases 0.2.0 and 0.3.0 expect.
* ``file_weights`` makes stamps from those samples, for an engine that embeds the runtime.

Only ``tensors`` imports torch. ``engines.identity`` covers the model's settings and the prompt.
"""
