"""Translations of what the first release, commit 324105f, made public onto today's code. See docs/compatibility.md.

``rules``, ``scenarios`` and ``traces`` translate plain data, and the readers of those files call them. ``spec_files``
and ``stores`` read formats that only that release had. ``flags``, ``verbs``, ``campaign`` and ``up`` serve its command
line, and ``names`` and ``runtime`` its Python API. No protocol decision is made here.
"""
