"""The page of ``kvpoll view``, used in a real Chromium with no network."""

import functools
import json
import re
import shutil
import tomllib
from itertools import pairwise
from pathlib import Path

import pytest
from support.recordings import SglangStory

from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import find
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.catalogue import known_races
from kvpoll.spec.protocol import load

playwright = pytest.importorskip("playwright.sync_api")
expect = playwright.expect

RELEASED = Path(__file__).parents[1] / "compat" / "fe572e7" / "files"
MARKUP = "</script><img src=x onerror=alert(1)><!-- $data & \u2028 \u65e5\u672c"
SELECTED = ".row[aria-selected=true] .label"
STATE_COLOURS = ("F0E442", "D55E00", "56B4E9")
DEFECT = "sglang-0.5.23+set-up-overwrites-failed"
RACE_AND_FIX = ("sglang-24772", "--profile", DEFECT, "--compare", "after-sglang-24772")

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def browser():
    if shutil.which("chromium") is None:
        pytest.skip("install Debian's chromium to test the page")
    with playwright.sync_playwright() as driver:
        yield driver.chromium.launch(
            executable_path=shutil.which("chromium"), ignore_default_args=["--hide-scrollbars"]
        )


@pytest.fixture(scope="module")
def write_page(tmp_path_factory):
    """Runs the command and returns its file. Tests with the same arguments share one run."""

    @functools.cache
    def written(*words):
        out = tmp_path_factory.mktemp("view") / "page.html"
        assert main(["view", *map(str, words), "--out", str(out)]) == 0
        return out

    return written


@pytest.fixture
def view(browser, write_page):
    """Opens the command's page, which must not raise, log, open a dialog or fetch."""
    problems = []
    contexts = []

    def opened(*words, width=1280, height=800, scheme="light"):
        out = write_page(*words)
        context = browser.new_context(
            viewport={"width": width, "height": height}, color_scheme=scheme, offline=True
        )
        contexts.append(context)

        def check_request(request):
            if not request.url.startswith(out.as_uri()):
                problems.append(request.url)

        page = context.new_page()
        for event in ("pageerror", "console", "dialog"):
            page.on(event, lambda problem: problems.append(problem))
        page.on("request", check_request)
        page.goto(out.as_uri())
        page.wait_for_selector(".row, .empty")
        return page

    yield opened
    for context in contexts:
        context.close()
    assert problems == []


def panes(page):
    return page.locator(".pane").all()


def press(page, *keys):
    for key in keys:
        page.keyboard.press(key)


def pixels(pane, colour):
    """Count the pixels of this colour in the pane's lanes."""
    count = """(canvas, rgb) => {
        const copy = new OffscreenCanvas(canvas.width, canvas.height).getContext("2d");
        copy.drawImage(canvas, 0, 0);
        const {data} = copy.getImageData(0, 0, canvas.width, canvas.height);
        return data.filter((_, at) => at % 4 == 0 && rgb.every((value, channel) => data[at + channel] == value)).length;
    }"""
    return pane.locator("canvas").evaluate(count, list(bytes.fromhex(colour)))


def test_a_race_opens_at_its_violation(view):
    before, _ = panes(view(*RACE_AND_FIX))
    expect(before.locator(".headline")).to_contain_text(
        "final state (S3) on D0: SetupFinished moved the room from Failed back"
    )
    expect(before.locator(SELECTED)).to_contain_text("S3 violated")
    expect(before.locator(SELECTED)).to_be_in_viewport()
    expect(before.locator(".lane b")).to_have_text(["R", "B0", "P0", "D0"])
    expect(before.locator(".table-row")).to_contain_text("Added by defect set-up-overwrites-failed")
    for colour in STATE_COLOURS:
        assert pixels(before, colour) > 50, colour


def test_keys_step_through_a_race_and_a_reload_keeps_the_place(view):
    page = view(*RACE_AND_FIX)
    before, _ = panes(page)
    press(page, "ArrowUp")
    expect(before.locator(".table-row code")).to_have_text(
        "SetupFinished: Failed -> WaitingForInput"
    )
    press(page, "ArrowLeft")
    expect(before.locator(".detail")).to_contain_text("PollBootstrapping → Failed")
    expect(before.locator(".lane .poll").last).to_have_attribute("title", "poll: Failed")
    press(page, "ArrowDown", "ArrowRight", "ArrowDown")
    expect(before.locator(".detail")).to_contain_text("Page ownersr0: KV pages 4088-4095")
    press(page, "n")
    expect(before.locator(SELECTED)).to_contain_text("S10 violated")

    page.wait_for_url("**#run=1&event=4*")
    page.reload()
    expect(before.locator(SELECTED)).to_contain_text("S10 violated")


def test_two_profiles_fit_side_by_side_in_a_narrow_window(view):
    page = view("sglang-24772", width=800)
    left, right = [pane.bounding_box() for pane in panes(page)]
    assert left["x"] + left["width"] <= right["x"]
    assert right["x"] < 410
    assert page.evaluate("document.documentElement.scrollWidth") == 800


def test_two_profiles_open_where_they_differ_and_move_together(view):
    page = view("sglang-24772", width=800)
    before, after = panes(page)
    expect(after.locator(".headline")).to_have_text(
        "No invariant is violated; 4 of 5 requests succeed."
    )
    expect(after.locator(".table-row.defect")).to_have_count(0)
    expect(after.locator(SELECTED)).to_have_text("RouteUnavailable: Bootstrapping → Failed")
    page.locator("#steps button", has_text="Runs part").click()
    expect(before.locator(SELECTED)).to_have_text("SetupFinished: Failed → WaitingForInput")
    expect(before.locator(".row[aria-selected=true] .only")).to_have_text("+")

    after.get_by_text("GET /route: refused").click()
    press(page, "ArrowDown")
    for pane in (before, after):
        expect(pane.locator(SELECTED)).to_have_text("RouteUnavailable: Bootstrapping → Failed")
        expect(pane.locator(".row[aria-selected=true] .only")).to_have_text("")
    page.uncheck("#compare")
    expect(before).to_be_hidden()


def test_the_theme_follows_the_system_until_it_is_switched(view):
    page = view("sglang-24772", width=800, scheme="dark")
    expect(page.locator("body")).to_have_css("background-color", "rgb(20, 24, 29)")
    page.click("#theme")
    expect(page.locator("body")).to_have_css("background-color", "rgb(255, 255, 255)")


@pytest.fixture
def single_page(view):
    """A run under one profile."""
    return view("sglang-24772", "--profile", "reference")


def sheet_height(page):
    return page.locator(".sheet").bounding_box()["height"]


def row_distances(page):
    # In one call, since a scrollbar that appears has the rows drawn again.
    tops = page.evaluate("[...document.querySelectorAll('.row, .pause')].map(row => row.offsetTop)")
    return {lower - upper for upper, lower in pairwise(sorted(tops))}


def test_filters_select_requests_ranks_and_routine_events(single_page):
    page = single_page
    expect(page.locator("#compare")).to_be_hidden()

    one_request = sheet_height(page)
    page.select_option("#request", label="all")
    assert sheet_height(page) > 4 * one_request
    page.select_option("#request", label="probe1")
    expect(page.locator(".caption")).to_contain_text("poll of probe1")
    expect(page.get_by_text("client gets an error")).to_have_count(0)

    page.click("#ranks summary")
    page.uncheck("#ranks input[value=P0]")
    expect(page.locator(".lane b")).to_have_text(["R", "B0", "D0"])
    assert set(page.locator(".who").all_inner_texts()) <= {"R", "B0", "D0"}
    page.check("#ranks input[value=P0]")

    without_routine = sheet_height(page)
    page.check("#routine")
    assert sheet_height(page) > without_routine


def test_zoom_and_spacing_set_the_distance_between_rows(single_page):
    page = single_page
    page.select_option("#request", label="probe1")
    page.check("#routine")
    usual = sheet_height(page)

    page.click("#zoom-in")
    assert sheet_height(page) == pytest.approx(1.5 * usual, rel=0.05)
    page.click("#zoom-fit")
    assert sheet_height(page) <= page.locator(".scroller").bounding_box()["height"]

    page.select_option("#spacing", "time")
    assert len(row_distances(page)) > 1
    page.select_option("#spacing", "order")
    assert row_distances(page) == {20}


def test_a_late_write_is_shown_with_both_requests(view):
    page = view(RELEASED / "counterexample-late-write.toml")
    expect(page.locator(".headline")).to_contain_text(
        "write 1 of r0 was posted to page 1, which is free"
    )
    assert set(page.locator(".tag").all_inner_texts()) == {"r0", "r1"}
    expect(page.locator(".table-row code")).to_have_text(
        "Failed with Exposed -> Released: ReleasePages"
    )


def test_a_violation_without_a_request_opens_on_the_events_of_its_node(view, tmp_path):
    scenario = tmp_path / "health.toml"
    about_health = '[[expect]]\nprofile = "sglang-0.5.23"\nshows = ["O2"]\n'
    scenario.write_text(f"{find('main').read_text()}\n{about_health}")
    options = ("--faults", "all", "--seed", "7", "--profile", "sglang-0.5.23", "--minutes", "3")
    page = view(scenario, *options)
    expect(page.locator(SELECTED)).to_contain_text("O2 violated")
    expect(page.locator("#request option:checked")).to_contain_text("node P0")
    expect(page.get_by_text("PUT /route: refused").first).to_be_in_viewport()
    assert pixels(panes(page)[0], "F0E442") == 0  # no request's Bootstrapping bar

    request = page.locator("#request option", has_text="r338 ").inner_text()
    page.select_option("#request", label=request)
    press(page, "Tab", "Home")
    # it has no state before it is admitted
    expect(page.locator(".lane .poll[title]")).to_have_count(0)
    page.click(".headline")
    expect(page.locator("#request option:checked")).to_contain_text("node P0")

    page.locator("#overview button[title^='L1 violated']").first.click()
    expect(page.locator(SELECTED)).to_have_text("L1 violated")


@pytest.mark.parametrize(
    ("name", "invariant", "culprit", "failed"),
    [
        ("bootstrap-crash", "L4", "server-restart-is-unnoticed", "5 of 5 requests failed"),
        ("late-start", "L4", "serves-unregistered", "5 of 5 requests failed"),
        ("pp-abort", "L2", "prefill-failures-stay-on-prefill", "1 of 5 requests failed"),
    ],
)
def test_a_single_fault_in_a_large_cluster_opens_on_its_cause(
    view, tmp_path, name, invariant, culprit, failed
):
    document = tomllib.loads(find(name).read_text())
    prefill = document.get("topology", {}).get("prefill", {}) | {"tp": 2, "pp": 2, "dp": 2}
    document["topology"] = {"prefill": prefill, "decode": {"tp": 4}}
    scenario = tmp_path / "large.toml"
    scenario.write_text(write(document))
    page = view(scenario)
    broken, _ = panes(page)
    expect(broken.locator(SELECTED)).to_have_text(f"{invariant} violated")
    expect(page.locator("#causes li").first).to_contain_text(culprit)
    expect(page.locator("#causes .cause")).to_be_in_viewport(ratio=1)
    expect(broken.locator(".losses")).to_contain_text(failed)
    expect(broken.locator(".lane", has_text="D0/tp3")).to_be_in_viewport()
    for blamed in broken.locator(".table-row.defect .source").all_inner_texts():
        assert culprit in blamed


def test_a_disagreement_opens_on_its_ranks_and_its_request(view):
    page = view("sglang-21299")
    before, after = panes(page)
    expect(page.locator("#overview")).to_be_hidden()
    expect(page.locator("#request option:checked")).to_contain_text("r6 ")
    expect(before.locator(".lane b")).to_have_text(["R", "B0", *(f"D0/tp{n}" for n in range(4))])
    expect(before.locator(".lead", has_text="enters collective")).to_have_count(4)
    expect(page.locator("#causes li")).to_have_text([re.compile("^queued-after-lookup: ")])
    expect(before.locator(".unreleased")).to_have_count(4)
    expect(after.locator(".unreleased")).to_have_count(0)

    press(page, "End", "PageUp")
    wait = before.locator(".wait", has_text=re.compile(r"\d{3} s later")).first
    expect(wait).to_have_css("height", "100px")


def test_a_finding_marks_the_release_that_causes_it(view):
    page = view(Path(__file__).parents[2] / "reports/results/fuzz/vllm-pull-retry.jsonl")
    expect(page.locator(".lead .label")).to_have_text(
        ["releases the request", "posts the write of chunk 0 to D0"]
    )


def test_markup_stays_text_in_a_truncated_trace(view, tmp_path):
    header, *lines = (RELEASED / "endpoint-decode.jsonl").read_text().splitlines()
    header = json.dumps({**json.loads(header), "title": MARKUP})
    text = "\n".join([header, *lines[:12]])
    escaped = json.dumps(MARKUP)[1:-1]
    text = text.replace('"decode0"', f'"{escaped}"').replace("GET /route", escaped)
    trace = tmp_path / "cut.jsonl"
    trace.write_text(text[:-9])  # This ends in the middle of line 13.
    page = view(trace)
    assert page.locator("h1").text_content() == f"cut.jsonl: {MARKUP}"
    assert MARKUP in page.locator(".lane b").all_text_contents()
    assert f"{MARKUP}: 200" in page.locator(".label").all_text_contents()
    expect(page.locator(".notices")).to_contain_text("truncated")
    expect(page.locator(".notices")).to_contain_text("cut.jsonl:13")
    expect(page.locator("img")).to_have_count(0)


def test_a_trace_without_events_gives_an_empty_page(view, tmp_path):
    header, *_ = (RELEASED / "endpoint-decode.jsonl").read_text().splitlines()
    trace = tmp_path / "empty.jsonl"
    trace.write_text(header + "\n")
    expect(view(trace).locator(".empty")).to_be_visible()


def test_a_hundred_thousand_events_keep_the_document_small(view):
    page = view("main", "--minutes", "2.5", "--faults", "none")
    page.select_option("#request", label="all")
    page.check("#routine")
    press(page, "End")
    number, total = re.search(r"event (\d+) of (\d+)", page.locator(".where").inner_text()).groups()
    assert int(total) > 100_000
    assert int(number) == int(total)
    expect(page.locator(SELECTED)).to_be_in_viewport()
    for key in ("PageUp", "0", "Home"):
        press(page, key)
        assert 10 < page.locator(".row").count() < 60


def test_a_finding_without_a_request_opens_on_the_events_before_it(view):
    page = view(Path(__file__).parents[2] / "reports/results/fuzz/nixl-pipeline.jsonl")
    expect(page.locator(SELECTED)).to_contain_text("S10 violated")
    assert page.locator("#request").input_value() == "-1"
    assert "admits the request" in page.locator(".row .label").all_inner_texts()


def steps(page):
    return [" ".join(text.split()) for text in page.locator("#steps button").all_inner_texts()]


@pytest.mark.parametrize(
    ("name", "story"),
    [
        ("pp-abort", ["Fault at 7.5 s P0/pp1: pp_abort strikes: AbortRequested", "Runs part at 7.5 s, only in reference P0/pp1: sends Status", "Violation at 9.5 s D0: L2", "Hang at 246 s D0: L1"]),
        ("late-start", ["Fault at 0 s B0: fault begins", "Runs part at 13.4 s, only in sglang-1.0.1 P0: gives up after PUT /route", "Outage at 135 s R: L4"]),
        ("bootstrap-crash", ["Fault at 4 s B0: fault begins", "Runs part at 6.7 s, only in reference P0: PUT /route", "Outage at 105 s R: L4"]),
    ],
)  # fmt: skip
def test_the_turning_points_are_one_click_apart_at_the_same_moment_in_both_runs(view, name, story):
    page = view(name)
    buttons = page.locator("#steps button").all()
    for button, text, expected in zip(buttons, steps(page), story, strict=True):
        assert expected in text
        expect(button).to_be_in_viewport(ratio=1)
        button.click()
        moment = re.search(r"at \S+ s", expected)[0]
        expect(page.locator(".moment")).to_have_text([moment, moment])
        selected = page.locator(f".active {SELECTED}")
        expect(selected).to_contain_text(expected.partition(": ")[2])
        expect(selected).to_be_in_viewport()


def test_a_fault_that_waits_for_a_request_is_not_shaded_before_it_strikes(view):
    page = view("pp-abort")
    broken, _ = panes(page)
    press(page, "Home")
    expect(broken.locator(".row.plain", has_text="fault is armed: pp_abort")).to_be_in_viewport()
    expect(broken.locator(".row.fault")).to_have_count(0)


def test_both_runs_show_their_registrations(view):
    page = view("late-start", height=1200)
    press(page, "2")
    broken, reference = panes(page)
    for pane, last_tries in ((broken, 1), (reference, 0)):
        expect(pane.locator(".row", has_text="PUT /route: refused")).to_have_count(5)
        expect(pane.locator(".row", has_text="gives up")).to_have_count(last_tries)


def test_a_lead_is_a_link(view):
    page = view("late-start")
    page.locator(".detail .link", has_text="fails first").click()
    expect(page.locator(f".active {SELECTED}")).to_contain_text("RouteUnavailable")


def overlaps(pane):
    """Return the texts of the rows and bands that cover a part of the next."""
    boxes = pane.evaluate(
        "pane => [...pane.querySelectorAll('.row, .pause')].map(row => [row.offsetTop, row.offsetHeight, row.textContent])"
    )
    return [
        text for (top, size, text), (below, *_) in pairwise(sorted(boxes)) if top + size > below
    ]


def test_a_small_window_with_every_panel_open_is_usable(view):
    page = view("sglang-21299", width=1024, height=768)
    page.check("#show-overview")
    page.click("#ranks summary")
    for box in page.locator("#ranks input").all():
        box.check()
    page.click("#ranks summary")
    broken, _ = panes(page)
    free = broken.locator(".scroller").bounding_box()["height"]
    assert free - broken.locator(".heads").bounding_box()["height"] >= 9 * 20
    labels = broken.locator(".lead .label").all()
    assert len(labels) == 4
    for label in labels:
        expect(label).to_be_in_viewport(ratio=1)
        assert label.evaluate("label => label.scrollWidth <= label.clientWidth")
    assert page.evaluate("document.documentElement.scrollHeight") == 768


CUT_OFF = """() => {
    const all = selector => [...document.querySelectorAll(selector)];
    const heightOf = made => Math.max(made.scrollHeight, made.offsetHeight);
    const labels = all(".row > *").filter(made => heightOf(made) > made.parentElement.offsetHeight);
    const headings = all(".step > :first-child").filter(made => made.scrollWidth > made.clientWidth);
    const overview = all("#overview").filter(made => made.scrollHeight > made.clientHeight);
    return [...labels, ...headings, ...overview].map(made => made.textContent);
}"""

SHOWN_IN_BOTH = """() => {
    const [own, other] = [".active", ".pane:not(.active)"].map(pane => document.querySelector(pane));
    const texts = pane => [".where", ".detail h3"].map(part => pane.querySelector(part)?.textContent.replace(/event \\d+ of \\d+/, ""));
    return String(texts(own)) === String(texts(other));
}"""

IN_CI = ("pp-abort", "sglang-21299", "sglang-33740", "sglang-36928")


def every_race():
    others = {race.name for race in known_races(load())} - {*IN_CI}
    return [*IN_CI, *(pytest.param(name, marks=pytest.mark.long) for name in sorted(others))]


@pytest.mark.parametrize("name", every_race())
def test_a_small_window_cuts_nothing_off_and_parts_at_a_real_difference(view, name):
    page = view(name, width=1024, height=768)
    page.check("#show-overview")
    assert page.evaluate(CUT_OFF) == []
    for button in page.locator("#steps button").all():
        button.click()
        assert page.evaluate(CUT_OFF) == []
        if "Runs part" in button.inner_text():
            assert not page.evaluate(SHOWN_IN_BOTH)
    press(page, "0")
    assert page.evaluate(CUT_OFF) == []


def test_a_disagreement_parts_on_the_odd_rank_and_dates_its_outage(view):
    _, parting, _, outage = steps(view("sglang-21299"))
    assert "only in before-sglang-21299 D0/tp2: enters collective preallocation" in parting
    assert "Outage from 90 s At 481 s, R: L4 violated: request probe0" in outage


def test_runs_can_part_at_a_report_of_health(view):
    parting, _ = steps(view("sglang-33740"))
    assert "Runs part at 0 s, only in the broken run R: reports healthy" in parting


def test_no_row_covers_another_at_any_zoom(view):
    page = view("late-start", width=1024, height=768)
    for key in "0++++":
        press(page, key)
        assert [overlaps(pane) for pane in panes(page)] == [[], []]


def controls(page):
    values = "inputs => inputs.map(input => input.checked ?? input.value)"
    heights = [sheet.bounding_box()["height"] for sheet in page.locator(".sheet").all()]
    return (
        page.locator("nav input, nav select").evaluate_all(values),
        heights,
        page.locator(".active .where").inner_text(),
    )


def test_a_link_restores_the_view_also_in_an_open_tab(view):
    page = view("sglang-24772")
    page.select_option("#request", label="all")
    page.check("#routine")
    page.check("#show-overview")
    page.click("#ranks summary")
    page.uncheck("#ranks input[value=B0]")
    press(page, "o", "ArrowDown", "+")
    page.wait_for_url("**#run=2&*zoom=30")
    expected = controls(page)

    other = view("sglang-24772")
    assert controls(other) != expected
    other.goto(page.url)
    expect(other.locator("#routine")).to_be_checked()
    assert controls(other) == expected
    other.reload()
    other.wait_for_selector(".row")
    assert controls(other) == expected


def test_a_link_restores_the_zoom_of_each_run(view):
    page = view("pp-abort")
    press(page, "0")
    page.wait_for_url(re.compile(r"zoom=\d+\.\d+"))
    other = view("pp-abort")
    other.goto(page.url)
    other.reload()
    other.wait_for_selector(".row")
    assert controls(other)[1] == pytest.approx(controls(page)[1], abs=0.1)


def test_switching_twice_returns_to_the_event(view):
    page = view("pp-abort")
    for step in "1234":
        press(page, step)
        before = page.locator(".active .where").inner_text()
        press(page, "o", "o")
        expect(page.locator(".active .where")).to_have_text(before)


def test_the_next_violation_keeps_the_hidden_ranks(view):
    page = view("sglang-21299")
    for place in (2, 3):
        page.click("#next-violation")
        expect(page.locator("#violation-count")).to_contain_text(f"{place} of ")
        expect(page.locator(f".active {SELECTED}")).to_contain_text("violated")
        expect(page.locator("#ranks summary")).to_have_text("Ranks (8 hidden)")


def test_the_keyboard_changes_the_pane(view):
    page = view("sglang-24772")
    before, after = panes(page)
    press(page, "o")
    expect(after).to_have_class(re.compile("active"))
    after.locator(".scroller").focus()
    before.locator(".scroller").press("Home")
    expect(before).to_have_class(re.compile("active"))


def hang(story):
    story.open(5.0, "stuck", 7, [7])


def outage(story):
    for room in range(11, 17):
        story.fail(room, room, "Failed to send kv chunk of 1 to d:1")


@pytest.mark.parametrize(
    ("incident", "victim", "headline", "clock"),
    [
        (hang, "stuck", "Request stuck has waited 55 s on", "08:00:05"),
        (outage, "r11", "Request r11 failed on", "08:00:11"),
    ],
)
def test_a_watched_incident_opens_on_a_request_that_suffered(
    view, tmp_path, incident, victim, headline, clock
):
    story = SglangStory(tmp_path, host="gpu-7")
    story.answer(1.0, 1)
    incident(story)
    story.answer(50.0, 2)
    page = view(story.until(60))
    expect(page.locator(".broken .headline")).to_contain_text(headline)
    expect(page.locator("#request option:checked")).to_have_text(victim)
    expect(page.locator(".where")).to_contain_text(clock)
    expect(page.locator(".lane .host")).to_have_text("gpu-7")
