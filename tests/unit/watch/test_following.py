"""The notices and metrics of a followed deployment begin and end with what they report."""

import re
from pathlib import Path

from support.recordings import DEAD_SESSION, Recorded, SglangStory, late_write

from kvpoll.engines.watch.checks import Recordings, metrics, notices
from kvpoll.engines.watch.recorder.sglang_events import SglangEvents

ROOT = Path(__file__).parents[3]


class Followed:
    """Looks at a story once a second, as `kvpoll validate --follow` does."""

    def __init__(self, folder):
        self.story = SglangStory(folder)
        self.live = [self.story.prefill, self.story.decode]
        self.kinds = []
        self.t = 0
        self._recordings = Recordings([str(folder)])
        self._notices = notices.Notices()
        self._metrics = metrics.Metrics()

    def wait(self, seconds):
        for _ in range(seconds):
            self.t += 1
            for rank in self.live:
                rank.at(self.t)
            self._recordings.look(self.t)
            report = self._recordings.report()
            self.kinds += [notice.kind for notice in self._notices.new_in(report)]
            self._metrics.update(report)

    def values(self, name):
        samples = (sample for family in self._metrics.collect() for sample in family.samples)
        return [sample.value for sample in samples if sample.name == metrics.PREFIX + name]


def test_an_outage_is_noticed_once_and_clears_when_the_pair_serves_again(tmp_path):
    followed = Followed(tmp_path)
    for room in range(1, 10):
        followed.story.fail(followed.t, room, DEAD_SESSION)
        followed.wait(1)
    followed.wait(60)
    assert (followed.kinds, followed.values("outage")) == (["outage"], [1])
    followed.story.answer(followed.t, 99)
    followed.wait(7)
    assert (followed.kinds, followed.values("outage")) == (["outage", "recovered"], [])
    assert followed.values("requests_total") == [9, 1]


def test_a_silent_rank_is_needed_only_as_long_as_a_request_waits_for_it(tmp_path):
    followed = Followed(tmp_path)
    story = followed.story
    story.answer(0.1, 1)
    story.open(0.5, "waiting", 2, [1])
    followed.wait(2)
    followed.live.remove(story.prefill)
    followed.wait(20)
    assert followed.kinds == ["long_wait", "long_wait", "silent_rank"], (
        "the wait's peer falls silent"
    )
    assert followed.values("silent_rank_request_age_seconds") == [0]
    assert followed.values("longest_wait_seconds") == [21.5]
    assert followed.values("recording_ranks") == [0, 1]
    story.decode.at(followed.t).cleared(2)
    followed.wait(100)
    assert followed.values("silent_rank_request_age_seconds") == [100]
    assert followed.values("longest_wait_seconds") == []


def test_a_retired_rank_is_noticed_but_has_no_metric(tmp_path):
    followed = Followed(tmp_path)
    followed.story.answer(0.1, 1)
    followed.wait(2)
    followed.live.remove(followed.story.prefill)
    followed.wait(20)
    assert followed.kinds == ["silent_rank"]
    assert followed.values("silent_rank_request_age_seconds") == []


def test_the_incident_of_a_pair_that_was_replaced_long_ago_is_old(tmp_path):
    late_write(tmp_path / "old").until(45)
    Recorded(tmp_path, "decode", SglangEvents("d:2", "receiver"), began_t=5000.0).at(5045)
    followed = Followed(tmp_path)
    followed.live.clear()
    followed.wait(1)
    assert min(followed.values("finding_age_seconds")) > 5000


def test_a_gap_is_noticed_and_ages(tmp_path):
    followed = Followed(tmp_path)
    followed.story.decode.at(0.1).gap()
    followed.wait(30)
    assert (followed.kinds, followed.values("hole_age_seconds")) == (["hole"], [29.5])


def test_the_rules_use_only_metrics_that_exist_and_the_manual_has_them_all():
    families = (*metrics.FAMILIES, *metrics.HISTOGRAMS)
    exported = {metrics.READING_AGE, *(metrics.PREFIX + each.name for each in families)}
    rules = (ROOT / "examples" / "prometheus-watch-alerts.yml").read_text()
    manual = (ROOT / "docs" / "watch.md").read_text()
    assert set(re.findall(r"kvpoll_\w+", rules)) <= exported
    assert {*exported, *re.findall(r"alert: (\w+)", rules)} <= set(re.findall(r"\w+", manual))
