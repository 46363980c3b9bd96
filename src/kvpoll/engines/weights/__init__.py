"""Checks that decode uses only KV that was computed with its own weights, also across updates.

KV of other weights has the right shape, and gives wrong tokens without an error. So each server
samples its weights, prefill sends a digest of its samples with each transfer (the *stamp*), and
decode compares that with its own. In the order in which the data flows:

* ``tensors`` samples each tensor that passes the model's ``load_weights``.
* ``rows`` adds what a sample would miss: single tokens and single experts.
* ``corners`` samples the model's parameters, for loaders that bypass that method.
* ``digests`` reduces the samples to one digest for each part of the model.
* ``stamps`` follows updates, and makes the stamps. Start reading there.
* ``comparison`` has the contents of a stamp, and decides whether two agree.

Two modules describe weights by their files instead:

* ``checkpoints`` samples the files, which stand for weights that cannot be compared otherwise.
* ``file_weights`` makes stamps from those samples, for an engine that embeds the runtime.

Only ``tensors`` and ``corners`` need torch. ``engines.identity`` covers the model's settings and
the prompt.
"""
