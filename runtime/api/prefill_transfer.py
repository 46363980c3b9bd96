"""Lets a prefill engine send the KV of one request."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvpoll.runtime.api import callbacks
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import BOOTSTRAPPING, KVPoll, TransferError
from kvpoll.runtime.pools import aux_row
from kvpoll.runtime.pools.page_list import page_list
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.sender import Sender


class PrefillTransfer(Transfer):
    """Sends the KV of one request. See ``Transfer`` for the thread rules.

    At WaitingForInput, ``send`` the last ``wanted`` pages of the prompt; decode may have the others
    in its prefix cache. Then wait for Success or Failed, ``release``, and reuse the pages once
    ``pages_reusable``.
    """

    _rank: Sender
    _sent_last = False

    @property
    def wanted(self) -> int | None:
        """Return how many pages decode has asked for, or None before WaitingForInput.

        Once it is not None, the engine may ``send``. It is 0 if decode has the whole prompt cached,
        or needs no pages from this rank (MLA).

        It counts prefill's pages, even if decode's are larger. In that case, each ``send`` must
        fill whole pages of decode.
        """
        wanted = self._shown.wanted
        return None if wanted is None else sum(wanted)

    @property
    def wanted_by_group(self) -> dict[str, int] | None:
        """Return how many pages decode has asked for in each cache group, by the group's name.

        A group that decode lacks has 0. Groups without a name are summed under "".
        """
        wanted = self._shown.wanted
        if wanted is None:
            return None
        by_name: dict[str, int] = {}
        for group, count in zip(self._client.settings.layout.outline, wanted, strict=True):
            by_name[group.name] = by_name.get(group.name, 0) + count
        return by_name

    @property
    def decode_block_pages(self) -> dict[str, int]:
        """Return how many of this rank's pages fill a block of decode, by the group's name.

        It has only the groups whose blocks differ in size, and only from WaitingForInput on. Both
        layouts must have ``block_pages``.
        """
        return dict(self.pending.decode_block_pages or ())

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
        """Send the next pages of the prompt.

        * pages: page numbers in this rank's pool (list or array), in prompt order, continuing
          earlier sends. Each decode rank gets the layers and heads that it needs. The pages must
          not change until ``pages_reusable``. Several transfers may send the same pages.
        * last: these are the final pages. Only then may ``pages`` be empty.
        * after: what must happen before the pages are read. The call itself never blocks. By
          default, a pool on a GPU waits for the work that is queued on the calling thread's current
          stream, and a pool in host memory for nothing. False waits for nothing. Work on another
          stream needs an event with ``query()`` (``torch.Event``), or a function that returns True
          once it is done. That must not block or be a coroutine function. ``pages_reusable`` waits
          for it too, so it must also become True if the request fails.

        The other arguments go into the aux row, and need ``last``. Pass them on every rank of the
        last pipeline stage, since each decode rank gets its row from only one of them.

        * first_token: the id of the token that prefill sampled.
        * prompt_tokens, cached_tokens: the prompt's length and its cached prefix, in tokens.
        * payload: the engine's own data. Begin it with the digest of the prompt that decode passes
          to ``publish(expect=...)``. Earlier pipeline stages must send that digest too, or the
          transfer fails with "room_ambiguous". The limit is ``layout.row_bytes - 64`` bytes, by
          default 256. If decode's row is too small for the payload, the transfer fails.
        * optional_payload: appended to ``payload`` only if decode's row has room for both.
        * stamp: describes the weights that have computed the KV; decode reads it with ``stamp()``.
          Give it if and only if the layout has ``stamped``. It takes up to 192 bytes of the row.

        Returns False, and takes no pages, if the transfer has failed. Raises TransferError:

        * before WaitingForInput, after the last pages, or after ``release``;
        * for a page outside the pool, or for no pages without ``last``;
        * for aux data that does not fit its field or row, or if the layout has no aux rows;
        * without ``after``, if the current stream is being captured into a CUDA graph.
        """
        given = page_list(pages)
        work = self._device_work("send", after)
        if last:
            self._check_stamp(stamp)
        aux = None
        has_token_data = first_token is not None or prompt_tokens or cached_tokens
        if has_token_data or payload or optional_payload or stamp:
            self._check_aux_is_allowed(last)
            row = self._make_row(first_token, prompt_tokens, cached_tokens, payload)
            aux = self._checked_aux(row, optional_payload, stamp)
        is_taken = self._send_pages(given, last, aux, work)
        if is_taken and last and not payload:
            self._note_missing_digest()
        return is_taken

    def _check_stamp(self, stamp: aux_row.Stamp | None) -> None:
        needs_stamp = bool(self._client.settings.layout.stamped)
        has_stamp = stamp is not None
        if has_stamp != needs_stamp:
            raise TransferError(
                f"send: give the last pages of {self.rid} a stamp if and only if the layout is "
                "stamped"
            )

    def _check_aux_is_allowed(self, last: bool) -> None:
        if not last:
            raise TransferError(
                f"send: what {self.rid} says beside its KV goes with the last pages; set last"
            )
        if not self._client.settings.layout.rows:
            raise TransferError(
                f"send: the layout has no aux rows for what {self.rid} says; give rows >= 1"
            )

    def _make_row(
        self, first_token: int | None, prompt_tokens: int, cached_tokens: int, payload: bytes
    ) -> aux_row.AuxRow:
        room, attempt = self.pending.pair
        return aux_row.AuxRow(
            room=room,
            attempt=attempt,
            first_token=first_token,
            prompt_tokens=prompt_tokens,
            cached_tokens=cached_tokens,
            pages=0,  # The host fills this in when it posts the write.
            payload=bytes(payload),
        )

    def _checked_aux(
        self, row: aux_row.AuxRow, optional_payload: bytes, stamp: aux_row.Stamp | None
    ) -> aux_row.AuxRow | aux_row.Offer:
        """Return the aux data for the last write. Raises TransferError if it does not fit
        its row.
        """
        largest = row
        if optional_payload:
            largest = row._replace(payload=row.payload + optional_payload)
        # The endpoint's thread packs the row later. Packing it here too gives the caller the error.
        try:
            stamp_bytes = len(stamp.packed()) if stamp else 0
            aux_row.pack(largest, self._client.settings.layout.row_bytes - stamp_bytes)
        except BadInput as error:
            raise TransferError(f"send: {error}") from None
        if optional_payload or stamp:
            return aux_row.Offer(row=row, optional=bytes(optional_payload), stamp=stamp)
        return row

    def _send_pages(
        self,
        pages: Sequence[int],
        last: bool,
        aux: aux_row.AuxRow | aux_row.Offer | None,
        work: callbacks.DeviceWork | None,
    ) -> bool:
        """Take the pages, and pass them to the rank. Returns False if the transfer has failed."""
        if not last and not pages:
            raise TransferError(
                f"send: no pages of {self.rid}; give some, or say that they were the last"
            )
        with self._call_lock:
            if self._sent_last:
                raise TransferError(
                    f"send: {self.rid} has sent its last pages already; it can only be released"
                )
            filler = self.pending.filler if last else ()
            if not self._take("send", pages, filler, work):
                return False
            self._sent_last = last
        if pages and self.pending.filler:
            # The rank would count decode's placeholder as a page.
            self._call_rank(self._explain_unwanted, len(pages), last)
        if filler:
            pages = (*pages, *filler)
        self._call_rank(self._rank.send, pages, last, aux, work)
        return True

    def _explain_unwanted(self, pair: Pair, count: int, last: bool) -> None:
        or_more = "" if last else " or more"
        reason = f"prefill has {count} pages{or_more}, decode published 0"
        self._rank.host.explain(Incarnation(*pair, self._rank.epoch), reason)

    def _note_missing_digest(self) -> None:
        # Only the last pipeline stage is asked to give aux data.
        settings = self._client.settings
        if settings.pp == settings.sizes.pp - 1:
            self._client.note_missing_digest(self)

    def computed(self) -> None:
        """Report that a request that was admitted with ``computing=True`` has been computed.

        The wait for decode starts now.
        """
        self._call_rank(self._rank.computed)

    def _awaited(self, poll: KVPoll) -> str:
        if poll is BOOTSTRAPPING:
            return f"decode to admit room {self.room} and publish its pages"
        if not self._sent_last:
            return "this engine to call send(..., last=True)"
        if not all(work.is_over for work in self._device):
            return "the device's work before send, or the event that was given as after="
        return "its KV to reach decode"
