"""Translates what the first release made public onto the current code. See docs/compatibility.md.

``spec_files`` and ``stores`` read formats that only that release had. ``flags``, ``verbs``, ``campaign`` and ``up``
provide its command line, and ``names`` and ``runtime`` its Python API. No protocol decision is made here.

Older versions of formats that still exist are migrated next to their readers, in ``spec.rule_migration``,
``spec.trace_migration`` and ``sim.inputs.migration``.
"""
