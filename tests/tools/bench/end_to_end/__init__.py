"""The parts that measure real servers, as a client sees them.

* ``serving``: the engines' own serving benchmarks, through their routers.
* ``hand_overs``: the parts ``engines`` and ``busy-prefill``, from prefill's end to decode's token.
* ``first_token``: the parts ``first-token`` and ``tokenize-once``, on emulated forward passes.

These files only make the rows. The servers are started, and the requests timed, by the scripts in
``../servers``, which ``scripts`` runs in an engine's environment.
"""
