"""After sgl-project/sglang#35837: decode has the whole prompt cached, and there is nothing to
transfer.
"""

from kvpoll.sim.hooks import DecodeHooks, Job, Message, Pages, TransportHooks


class NotesFullHit(DecodeHooks):
    """decode counts the last page as cached too"""

    def publish(self, job: Job, pages: Pages) -> None:
        if job.request.input_tokens <= self.model.cached_tokens:
            self.mark("full_prefix_hit")
            self.shared[job.pair] = "needs no pages"
        super().publish(job, pages)


class PublishesNoPages(TransportHooks):
    """after a full prefix hit, decode sends an empty list of pages"""

    def send(self, message: Message) -> None:
        if message.name == "Metadata" and (message["room"], message["attempt"]) in self.shared:
            message = message.replace(pages=())
        super().send(message)
