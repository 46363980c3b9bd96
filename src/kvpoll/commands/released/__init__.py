"""The subcommands and flags of the first release. See docs/compatibility.md.

``flags`` rewrites an old command line for today's parsers, with ``up`` for that subcommand, and
``saved`` for the files that take a flag's place. ``rows`` prints tables. Every other module is the
subcommand of its name.
"""
