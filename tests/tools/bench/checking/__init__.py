"""The speed of the state machine, and of the tools that check it. Each file is one part.

* ``steps``: one step of the state machine, beside the package ``transitions``.
* ``simulation``: the simulator, beside a SimPy loop that does nothing.
* ``exploring``: the explorer, beside TLC.
* ``campaigns``: many seeds on Ray, beside local processes.
* ``fuzzing``: the fuzzer on kvpoll's adapters, beside the engines' built-in connectors.
"""
