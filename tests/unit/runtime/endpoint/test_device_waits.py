"""An event that can be awaited is not polled, and any other one still is."""

import threading
import time

import pytest
from support.endpoint_stage import LIMIT_S, Stage
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.hosting import device_waiter


class Event:
    def __init__(self):
        self.happened = threading.Event()
        self.queries = 0
        self.waits = 0

    def query(self):
        self.queries += 1
        return self.happened.is_set()

    def synchronize(self):
        self.waits += 1
        self.wait()

    def wait(self):
        self.happened.wait(LIMIT_S)


class SpinningEvent(Event):
    def wait(self):
        until_s = time.thread_time() + 2 * device_waiter.SPIN_S
        while time.thread_time() < until_s:
            pass
        self.happened.set()


class EventWithoutWait(Event):
    def wait(self):
        raise RuntimeError("not permitted during a capture")


@pytest.fixture(params=["send", "publish"])
def start(request, monkeypatch):
    """Starts a request behind an event. The result returns whether the request has gone on."""
    monkeypatch.setattr(device_waiter, "BACKSTOP_S", 10 * LIMIT_S)
    pages = iter(range(8))
    transfers = []

    def send(event):
        page = next(pages)
        source, target = stage.ready((page,))
        transfers.extend([source, target])
        source.send([page], last=True, after=event)
        return lambda: source.poll() == KVPoll.Success

    def publish(event):
        source, target = stage.admit()
        transfers.extend([source, target])
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([next(pages)], after=event)
        return lambda: source.poll() == KVPoll.WaitingForInput

    with Stage() as stage:
        yield send if request.param == "send" else publish
    until(
        lambda: all(each.name != "kvpoll-device-wait" for each in threading.enumerate()),
        "the end of the threads",
    )


def test_a_batch_waits_once_and_does_not_poll(start):
    event = Event()
    batch = [start(event) for _ in range(3)]
    until(lambda: event.queries >= 3, "a query for each request")
    time.sleep(0.05)
    assert event.queries == 3
    assert not any(has_gone_on() for has_gone_on in batch)
    event.happened.set()
    until(lambda: all(has_gone_on() for has_gone_on in batch), "the batch")
    assert event.waits == 1


def test_events_may_happen_in_any_order_and_outnumber_the_threads(start):
    events = [Event() for _ in range(device_waiter.THREADS_MAX + 1)]
    requests = [start(event) for event in events]
    until(lambda: events[-1].queries, "the last request")
    while events:
        events.pop().happened.set()
        until(requests.pop(), "the newest request")
        assert not any(has_gone_on() for has_gone_on in requests)


def test_an_event_whose_wait_ends_early_is_polled(start):
    event = EventWithoutWait()
    has_gone_on = start(event)
    until(lambda: event.queries > 10, "polls")
    assert not has_gone_on()
    event.happened.set()
    until(has_gone_on, "the request")
    assert event.waits == 1


def test_events_are_polled_after_a_wait_that_spins(start, monkeypatch):
    monkeypatch.setattr(device_waiter, "SPIN_SHARE", 0)  # The machine may be busy.
    until(start(SpinningEvent()), "the first request")
    event = SpinningEvent()
    start(event)
    until(lambda: event.queries > 10, "polls")
    assert event.waits == 0


def test_a_chunk_of_an_aborted_request_does_not_wait_for_its_event():
    event = Event()
    with Stage() as stage:
        source, target = stage.ready((0,))
        source.send([0], last=True, after=event)
        until(lambda: event.waits, "the wait")
        target.release()
        assert source.wait_pages_returned(LIMIT_S / 2)
        event.happened.set()
