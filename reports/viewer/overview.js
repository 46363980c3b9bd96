// Sums up a whole run on a linear time axis: results, faults, and the violations of each invariant.

const OVERVIEW_BINS = 120, SCALE_STEPS = 4;
const LONG_RUN_REQUESTS = 50, LONG_RUN_EVENTS = 20000;

function isLong(run) {
  return run.requests.length > LONG_RUN_REQUESTS || run.events.length > LONG_RUN_EVENTS;
}

/** The rows of an overview, each with its events. */
function tracksOf(run) {
  const ofType = type => run.events.filter(event => event.note.type === type);
  const results = groupBy(ofType("Resulted"), event => event.note.tone === "trouble");
  const violations = [...groupBy(run.violations, event => event.note.invariant)];
  // An endpoint's trace has no router, and so no results.
  const firstEvents = [...groupBy(run.events, event => event.request)].filter(([request]) => request !== ALL).map(([, events]) => events[0]);
  return [
    {name: "requests", colour: "quiet", events: firstEvents},
    {name: "succeeded", colour: "accent", events: results.get(false) ?? []},
    {name: "failed", colour: "ink", events: results.get(true) ?? []},
    {name: "faults", colour: "fault", events: run.blows},
    ...violations.map(([id, events]) => ({name: `${id} violated`, colour: "alarm", events})),
  ].filter(track => track.events.length);
}

/** `onPick` gets the first event of the bar that the user clicks. */
function overviewOf(run, onPick) {
  const start = run.events[0]?.t ?? 0;
  const duration = run.events.at(-1)?.t - start || 1;
  const binOf = event => Math.min(OVERVIEW_BINS - 1, Math.floor((event.t - start) / duration * OVERVIEW_BINS));
  const timeOf = t => run.clockAt(t)?.slice(11, 19) ?? formatSeconds(t);
  const ticks = Array.from({length: SCALE_STEPS + 1}, (_, step) => element("span", "", timeOf(start + duration * step / SCALE_STEPS)));
  const made = element("div", "tracks", element("b", "", "Overview"), element("div", "scale", ...ticks));
  for (const {name, colour, events} of tracksOf(run)) {
    const bins = [...groupBy(events, binOf)];
    const most = Math.max(...bins.map(([, inside]) => inside.length));
    const bars = bins.map(([bin, inside]) => {
      const bar = element("button");
      bar.title = `${name}: ${inside.length}, from ${timeOf(inside[0].t)}. ${inside[0].node.name}: ${inside[0].note.label}`;
      bar.tabIndex = -1; // hundreds of bars would bury the panes, and `n` reaches every violation
      bar.style.left = `${100 * bin / OVERVIEW_BINS}%`;
      bar.style.width = `${100 / OVERVIEW_BINS}%`;
      bar.style.height = `${30 + 70 * inside.length / most}%`;
      bar.style.background = `var(--${colour})`;
      bar.addEventListener("click", () => onPick(inside[0]));
      return bar;
    });
    made.append(element("span", "", `${name}: ${events.length.toLocaleString("en")}`), element("div", "track", ...bars));
  }
  return made;
}
