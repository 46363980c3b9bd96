"""Translates what the first release made public onto the current code. See docs/compatibility.md.

``spec_files`` and ``stores`` read formats that only that release had. ``names`` provides its Python
API, and ``kvpoll.commands.released`` its command line. No protocol decision is made here.

Older versions of formats that still exist are migrated next to their readers, in
``spec.rule_migration``, ``spec.trace_migration`` and ``sim.inputs.migration``.
"""
