"""The subcommands and flags of the first release. See docs/compatibility.md."""
