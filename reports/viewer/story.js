// Picks the turning points of a broken run: its fault, where it parts from the other run, its violation, and the harm to the requests.

/** The steps in order of time, each with the run and the event that it leads to. `filters` are those with which the page opens. */
function storyOf(run, filters, outages) {
  const main = run.events[run.first];
  if (!main) return [];
  const about = {...filters, hiddenLanes: new Set(), routine: false};
  const blow = blowBefore(run, main, run.select(about).events);
  const nameOf = (event, otherwise) => outages.includes(event.note.invariant) ? "Outage" : otherwise;
  const steps = [];
  if (blow) steps.push({name: run.events.filter(event => event.note.type === "FaultBegan").length > 1 ? "Latest fault" : "Fault", run, event: blow});
  for (const step of filters.runs.length > 1 ? parting(about, blow?.t ?? 0) : []) {
    // Scheduler events are not compared, so a disagreement of the ranks can be the first difference.
    const lead = main.leads?.findLast(({event}) => event.t === main.t)?.event;
    steps.push(step.event.t > main.t && !main.twin ? {...step, run, event: lead ?? main} : step);
  }
  steps.push({name: nameOf(main, main.note.invariant ? "Violation" : "Incident"), run, event: main});
  // A failure that the other run has too, or that precedes the fault, is no part of this story.
  if (run.harm && run.harm !== main && !run.harm.twin && run.harm.t >= (blow?.t ?? 0)) steps.push({name: nameOf(run.harm, run.harm.note.invariant ? "Hang" : "Failure"), run, event: run.harm});
  return steps.sort((a, b) => a.event.t - b.event.t);
}

/** The latest fault that has struck an event's request before it, else one of its nodes, else any. */
function blowBefore(run, event, related) {
  const blows = run.blows.filter(blow => blow.index <= event.index), shown = new Set(related);
  const near = blows.filter(blow => shown.has(blow));
  return near.findLast(blow => blow.request !== ALL) ?? near.at(-1) ?? blows.at(-1);
}

/** The first row from the fault on that only one run has, or that is trouble only in one, as a list of at most one step. */
function parting(filters, faultT) {
  const isOwn = ({twin, note}) => twin ? note.tone === "trouble" && twin.note.tone !== "trouble" : !note.invariant && note.tone !== "routine";
  const own = filters.runs.map(run => run.select(filters).events.filter(isOwn).map(event => ({name: "Runs part", run, event})));
  const earliest = steps => steps.filter(Boolean).sort((a, b) => a.event.t - b.event.t).slice(0, 1);
  // Two profiles may differ harmlessly before the fault.
  const afterFault = earliest(own.map(steps => steps.find(step => step.event.t >= faultT)));
  return afterFault.length ? afterFault : earliest(own.map(steps => steps[0]));
}

function stepElement({name, run, event}, number) {
  const host = run.hosts.get(event.node.name), only = name === "Runs part" ? `, only in ${run.name}` : "";
  const text = `${event.node.name}${host ? ` on ${host}` : ""}: ${event.note.label}`;
  const heading = element("span", "", element("kbd", "", String(number + 1)), element("b", "", ` ${name}`), ` at ${run.when(event.t)}${only}`);
  const made = element("button", "step", heading, element("span", "", text));
  return Object.assign(made, {title: `${name} at ${run.when(event.t)}${only}. ${text}`});
}
