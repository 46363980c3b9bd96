"""A Griffe extension that prepares kvpoll's docstrings for the API reference."""

from __future__ import annotations

import re
from typing import Any, Final

import griffe

LIST_AFTER_TEXT: Final = re.compile(r"^([^*\s].*\n)(?=\* )", re.MULTILINE)
ENTRY: Final = re.compile(r"^\* ([a-z_][\w, ()]*): ", re.MULTILINE)

INTERNAL: Final = {
    "Endpoint": "health_changed last_status side status",
    "PrefillEndpoint": "pages_taken rank side",
    "DecodeEndpoint": "rank side",
    "Transfer": "call_back give_back move pages_out refuse show",
    "DecodeTransfer": "has_expected_payload",
    "Layout": "geometry groups outline page_list_of rank_groups short_rows_bytes with_payload_room",
    "KVPool": "all_on_device beside_model",
}
"""By class, the members without an underscore that only kvpoll itself calls."""


class Docstrings(griffe.Extension):
    """Markdown needs a blank line before a list, and the names of its entries read better as code."""

    def on_instance(self, *, obj: griffe.Object, **others: Any) -> None:
        """Rewrite one docstring."""
        if obj.docstring is not None:
            obj.docstring.value = ENTRY.sub(r"* `\1`: ", LIST_AFTER_TEXT.sub(r"\1\n", obj.docstring.value))

    def on_class_members(self, *, cls: griffe.Class, **others: Any) -> None:
        """Leave out the internal members."""
        if cls.path.startswith(("kvpoll.runtime.api.", "kvpoll.runtime.pools.")):
            for name in cls.members.keys() & INTERNAL.get(cls.name, "").split():
                cls.del_member(name)
