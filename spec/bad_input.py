"""The error for a user's mistake. Import it from ``source``, which is its public home."""


class BadInput(ValueError):
    """A file, name or value from the user is invalid.

    The message is one line: where the problem is (such as "file:line"), what is wrong and, if
    known, how to fix it. The command line prints it without a traceback.
    """
