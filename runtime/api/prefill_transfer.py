"""The calls with which a prefill engine sends the KV of one request."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvpoll.runtime.api import callbacks
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import BOOTSTRAPPING, KVPoll, TransferError
from kvpoll.runtime.pools import aux_row
from kvpoll.runtime.pools.page_list import page_list
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.prefill.sender import Sender


class PrefillTransfer(Transfer):
    """The sending side of a transfer. See ``Transfer`` for the thread rules.

    At WaitingForInput, ``send`` the last ``wanted`` pages of the prompt; decode may have the others
    in its prefix cache. Then wait for Success or Failed, ``release``, and reuse the pages once
    ``pages_reusable``.
    """

    _rank: Sender
    _sent_last = False

    @property
    def wanted(self) -> int | None:
        """How many pages decode has asked for; 0 if it has the whole prompt cached, or needs none
        from this rank (MLA).

        None before WaitingForInput, so an engine that sees a number may ``send``.
        """
        wanted = self._shown.wanted
        return None if wanted is None else sum(wanted)

    @property
    def wanted_by_group(self) -> dict[str, int] | None:
        """``wanted`` by cache group name; 0 for a group that decode lacks. Unnamed groups are
        summed under "".
        """
        wanted, found = self._shown.wanted, dict[str, int]()
        if wanted is None:
            return None
        for group, count in zip(self.endpoint.settings.layout.outline, wanted, strict=True):
            found[group.name] = found.get(group.name, 0) + count
        return found

    def send(
        self,
        pages: Sequence[int],
        last: bool = False,
        *,
        first_token: int | None = None,
        prompt_tokens: int = 0,
        cached_tokens: int = 0,
        payload: bytes = b"",
        after: Any = None,
        optional_payload: bytes = b"",
        stamp: aux_row.Stamp | None = None,
    ) -> bool:
        """Send the next pages of the prompt. Returns False, and takes no pages, if the transfer has
        failed.

        * pages: page numbers in this rank's pool (list or array), in prompt order, continuing
          earlier sends. Each decode rank gets the layers and heads that it needs. Their contents
          must not change until ``pages_reusable``. Several transfers may send the same pages.
        * last: these are the final pages. Only then may ``pages`` be empty.
        * after: for KV that is still being computed, an event with ``query()`` (``torch.Event``) or
          a function. The pages are read once it returns True. It must not block or be a coroutine
          function. ``pages_reusable`` waits for it too, so it must also become True if the request
          fails.

        The other arguments are what decode reads with ``aux()``. They need ``last``. Pass them on
        every rank of the last pipeline stage, since each decode rank gets them from only one.
        * first_token: the id of the token that prefill sampled.
        * prompt_tokens, cached_tokens: the prompt's length and its cached prefix, in tokens.
        * payload: the engine's own data, at most ``layout.row_bytes - 64`` bytes, and by default
          256. If decode's row is too small for it, the transfer fails.
        * optional_payload: appended to ``payload`` only if decode's row has room for both.
        * stamp: the weights that have computed the KV, which decode reads with ``stamp()``. Give it
          if and only if the layout has ``stamped``. It takes up to 192 bytes of the row.

        Raises TransferError before WaitingForInput, after the last pages and after ``release``; for
        no pages or a page outside the pool; and for aux data that does not fit its field or row, or
        a layout without rows.
        """
        given = page_list(pages)
        row, work = None, None if after is None else callbacks.DeviceWork.of("send", after)
        if last and (stamp is None) == bool(self.endpoint.settings.layout.stamped):
            raise TransferError(
                f"send: give the last pages of {self.rid} a stamp if and only if the layout is "
                "stamped"
            )
        if (
            first_token is not None
            or prompt_tokens
            or cached_tokens
            or payload
            or optional_payload
            or stamp
        ):
            if not last:
                raise TransferError(
                    f"send: what {self.rid} says beside its KV goes with the last pages; set last"
                )
            if not self.endpoint.settings.layout.rows:
                raise TransferError(
                    f"send: the layout has no aux rows for what {self.rid} says; give rows >= 1"
                )
            row = aux_row.AuxRow(
                *self.pending.pair,
                first_token,
                prompt_tokens,
                cached_tokens,
                0,
                payload=bytes(payload),
            )
            try:  # validate now, so that the caller gets the error
                whole = (
                    row._replace(payload=row.payload + optional_payload)
                    if optional_payload
                    else row
                )
                aux_row.pack(
                    whole,
                    self.endpoint.settings.layout.row_bytes - len(stamp.packed() if stamp else b""),
                )
            except BadInput as error:
                raise TransferError(f"send: {error}") from None
        if not last and not given:
            raise TransferError(
                f"send: no pages of {self.rid}; give some, or say that they were the last"
            )
        with self._giving:
            if self._sent_last:
                raise TransferError(
                    f"send: {self.rid} has sent its last pages already; it can only be released"
                )
            filler = self.pending.filler if last else ()
            if not self._take("send", given, filler, work):
                return False
            self._sent_last = last
        settings = self.endpoint.settings
        fills_aux_row = last and settings.pp == settings.sizes.pp - 1
        if fills_aux_row and not payload:
            self.endpoint.note_missing_digest(self)
        aux = (
            aux_row.Offer(row, bytes(optional_payload), stamp)
            if row and (optional_payload or stamp)
            else row
        )
        self._order(self._rank.send, (*given, *filler) if filler else given, last, aux, work)
        return True

    def computed(self) -> None:
        """Report that a request admitted with ``computing=True`` is computed. The wait for decode
        starts now.
        """
        self._order(self._rank.computed)

    def _awaited(self, poll: KVPoll) -> str:
        if poll is BOOTSTRAPPING:
            return f"decode to admit room {self.room} and publish its pages"
        if not self._sent_last:
            return "this engine to call send(..., last=True)"
        if not all(work.is_over for work in self._device):
            return "the event that was given to send(after=)"
        return "its KV to reach decode"
