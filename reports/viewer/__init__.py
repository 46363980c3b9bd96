"""The interactive HTML page of ``kvpoll view``.

wording: each event in words. leads: the events that lead to a violation. story: where a fault has
struck, and what followed. tally: how the requests ended. page: a `Timeline` as data, packed into
one file with the assets beside this module.
In the browser, model.js selects and matches events, lanes.js paints them, detail.js explains the
selected one, pane.js scrolls one run, overview.js sums it up, story.js links its turning points,
address.js keeps the view in the URL, and main.js connects the controls.
They are plain scripts with no build step.
"""

from kvpoll.reports.viewer.page import Shown, html

__all__ = ["Shown", "html"]
