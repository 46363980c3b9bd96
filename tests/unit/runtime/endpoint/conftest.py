"""Fixtures of the endpoints' tests."""

import pytest

from kvpoll.runtime.control import plane


@pytest.fixture
def sent(monkeypatch):
    """The messages of all frames."""
    messages, encode = [], plane.encode
    monkeypatch.setattr(
        plane, "encode", lambda envelope, batch: messages.extend(batch) or encode(envelope, batch)
    )
    return messages
