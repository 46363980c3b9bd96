"""The benchmarks of ``kvpoll bench``.

A benchmark is called a *part*. It is a function that takes ``Rounds``, and yields a ``Row`` for
each figure. One machine's speed says little about another's, so most figures are ratios to a
baseline that is measured in the same run. In the code, "ours" is kvpoll and "theirs" that baseline.
A missed target is shown, and never fails the command. docs/benchmarks.md has the results, and
README.md what is needed to run and to interpret them.

Read the files in this order:

* ``rows``, ``rounds``: what a part yields, and how it repeats its measurements.
* ``checking/steps``: a short part, from its baseline to its rows.
* ``bench``: the command, and the list of all parts.
* ``results``, ``plots``: how ``--save`` stores the rows, and writes them into the manual.
* ``children``, ``environments``, ``memory``: for the parts that measure in other processes.

Then read the folder of the part that interests you. Its docstring explains the method.

    checking/       steps, simulation, exploring, campaigns, fuzz
    transfers/      transfers: the throughput of each transport
    long_prompts/   long-prompts: stalls and memory for up to a million tokens
    host_cost/      host-cost: the CPU time to plan a transfer
    gpu/            gpu: from send to Success, for the caches of real models
    handshakes/     handshakes, watching, costs: the protocol's cost for a small request
    peers/          peers: a decode endpoint with a thousand prefill ranks
    fleet/          fleet: deep queues, and their failure
    scheduler/      scheduler: what a request costs an engine's scheduler
    end_to_end/     serving, engines, busy-prefill, first-token, tokenize-once: real servers
    servers/        the scripts that start those servers

Where a folder has a ``part.py``, that file runs in the command's process and makes the rows. The
measuring is done by the other files, in child processes.

To add a part:

1. Write its function. Measure kvpoll and the baseline with ``Rounds.medians``, which alternates
   between them. Check that both have really done the work.
2. If the baseline is not installed, yield a row without a value, whose note says how to install it.
3. Import an engine, torch or a transfer library only in a child process (``children.command``).
   The command imports every part, and its environment has no engine.
4. List the function in ``bench.PARTS``, and give its method in its docstring.
5. Run ``make bench ARGS="NAME --save"`` on an idle machine.
"""
