"""`kvpoll doctor --pair` on a pair of real servers."""

import json

from support import processes


def checked(pair, *flags, status, decode_url=None):
    """Run the check, which must end with this status. Return the note of each step."""
    urls = (pair.prefill.url, decode_url or pair.decode.url)
    command = processes.kvpoll("doctor", "--pair", *urls, "--json", *flags)
    report = json.loads(processes.run(command, status=status).stdout)
    print(report)
    return {step["step"]: step["note"] for step in report["steps"]}
