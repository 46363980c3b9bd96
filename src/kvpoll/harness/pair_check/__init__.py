"""Checks a running prefill and decode server through their HTTP APIs: ``kvpoll doctor --pair``.

Decode generates a few tokens from transferred KV, and prefill scores the same tokens from its own.
The logprobs agree only if both have the same KV and the same model. Equal tokens would be a bad
test, because in bf16 the batch alone can change them.

* ``check``: the steps and their verdicts, the same for both engines.
* ``prompts``: what is sent.
* ``engine``: what the steps need of an engine. ``vllm`` and ``sglang`` provide it.
* ``timing``: how long the transfers took, by the servers' metrics.
* ``client``: HTTP with one deadline.
"""
