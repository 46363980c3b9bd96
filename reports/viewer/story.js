// Picks the turning points of a broken run: its fault, where it parts from the other run, its violation, and the harm to the requests.

const RUN_NAME_MAX = 24; // a step calls a run with a longer name by its verdict

/** The steps in order of time, each with the run and the event that it leads to. `filters` are those with which the page opens. */
function storyOf(run, filters, outages) {
  const main = run.events[run.first];
  if (!main) return [];
  const about = {...filters, hiddenLanes: new Set(), routine: false};
  const blow = blowBefore(run, main, run.select(about).events);
  const nameOf = (event, otherwise) => outages.includes(event.note.invariant) ? "Outage" : otherwise;
  const steps = [];
  if (blow) steps.push({name: run.events.filter(event => event.note.type === "FaultBegan").length > 1 ? "Latest fault" : "Fault", run, event: blow});
  for (const step of filters.runs.length > 1 ? parting(about, blow?.t ?? 0, main.t) : []) {
    // Scheduler events are not compared, so a disagreement of the ranks can be the first difference.
    const leads = (main.leads ?? []).map(({event}) => event).filter(event => event.t === main.t && !event.twin);
    const isLate = step.event.t > main.t && !main.twin;
    steps.push(isLate || leads.includes(step.event) ? {...step, run, event: oddOneOut(leads) ?? main} : step);
  }
  steps.push({name: nameOf(main, main.note.invariant ? "Violation" : "Incident"), run, event: main});
  // A failure that the other run has too, or that precedes the fault, is no part of this story.
  if (run.harm && run.harm !== main && !run.harm.twin && run.harm.t >= (blow?.t ?? 0)) steps.push({name: nameOf(run.harm, run.harm.note.invariant ? "Hang" : "Failure"), run, event: run.harm});
  const beginOf = ({run, event}) => run.overdueSince.get(event) ?? event.t;
  return steps.sort((a, b) => beginOf(a) - beginOf(b));
}

/** The last of the events whose label is the rarest among them. */
function oddOneOut(events) {
  return [...groupBy(events.toReversed(), event => event.note.label).values()].sort((a, b) => a.length - b.length)[0]?.[0];
}

/** The latest fault that has struck an event's request before it, else one of its nodes, else any. */
function blowBefore(run, event, related) {
  const blows = run.blows.filter(blow => blow.index <= event.index), shown = new Set(related);
  const near = blows.filter(blow => shown.has(blow));
  return near.findLast(blow => blow.request !== ALL) ?? near.at(-1) ?? blows.at(-1);
}

/** The first row from the fault on that only one run has, or that reads as trouble only in one, as a list of at most one step. */
function parting(filters, faultT, violationT) {
  // Runs of different lengths report their health at different times.
  const reportsAt = groupBy(filters.runs.flatMap(run => run.events.filter(({note}) => note.type === "HealthReported")), ({node, t}) => `${node.name} ${t}`);
  const isTelling = ({node, note, t}) => note.type === "HealthReported" ? reportsAt.get(`${node.name} ${t}`).length > 1 : !note.invariant && note.tone !== "routine";
  const isNewTrouble = ({twin, note}) => note.tone === "trouble" && twin.note.tone !== "trouble" && twin.note.label !== note.label;
  const isOwn = event => event.twin ? isNewTrouble(event) : isTelling(event);
  const earliest = (subject, from, to) => filters.runs
    .map(run => ({name: "Runs part", run, event: run.select({...filters, ...subject}).events.find(event => from <= event.t && event.t <= to && isOwn(event))}))
    .filter(step => step.event).sort((a, b) => a.event.t - b.event.t)[0];
  // Two profiles may differ harmlessly before the fault, or in other requests.
  const step = earliest({}, faultT, Infinity) ?? earliest({}, 0, Infinity) ?? earliest({request: null, node: null}, faultT, violationT);
  return step ? [step] : [];
}

function stepElement({name, run, event}, number, runs) {
  const isBroken = each => each.first !== null, hasOwnVerdict = runs.filter(isBroken).length === 1;
  const called = run.name.length > RUN_NAME_MAX && hasOwnVerdict ? `the ${isBroken(run) ? "broken" : "healthy"} run` : run.name;
  const host = run.hosts.get(event.node.name), only = name === "Runs part" ? `, only in ${called}` : "";
  const since = run.overdueSince.get(event), reported = since === undefined ? "" : `At ${run.when(event.t)}, `;
  const text = `${reported}${event.node.name}${host ? ` on ${host}` : ""}: ${event.note.label}`;
  const when = `${reported ? "from" : "at"} ${run.when(since ?? event.t)}${only}`;
  const heading = element("span", "heading", element("kbd", "", String(number + 1)), element("b", "", ` ${name}`), ` ${when}`);
  const made = element("button", "step", heading, element("span", "event", text));
  return Object.assign(made, {title: `${name} ${when}. ${text}`});
}
