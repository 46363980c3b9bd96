// Explains the selected event: the table rows that it took, what it changed, and who owns the rank's pages.

const OWNERS_MAX = 12;

/** A new element. Strings among the children become text nodes, never markup. */
function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children);
  return made;
}

/** `onPick` gets an event to which the user follows a link. */
function describe(run, event, invariants, onPick) {
  const request = run.requests[event.request];
  const clock = run.clockAt(event.t), host = run.hosts.get(event.node.name);
  const where = [clock ? `${clock} UTC` : `${event.t.toFixed(6)} s`, ...(host ? [`host ${host}`] : []), `event ${event.index + 1} of ${run.events.length}`];
  if (request) where.push(request.name.startsWith("room ") ? request.name : `${request.name}, room ${request.room}`);
  const list = element("dl");
  const add = (heading, ...values) => values.length && list.append(element("dt", "", heading), element("dd", "", ...values));
  const [facts, rows] = event.detail, {invariant, label, type} = event.note, [lane] = event.node.lanes;
  const step = invariant && run.defectiveStepBefore(event);
  if (invariant && event.index !== run.first) add("Seen", label.replace(/^.*?: /, ""));
  add("Leads to it", ...(event.leads ?? []).slice(0, OWNERS_MAX).map(lead => link(leadText(run, lead), () => onPick(lead.event))));
  if (Object.hasOwn(invariants, invariant)) add("Must hold", invariants[invariant]);
  if (step) add(link(`Earlier, on ${step.node.name}`, () => onPick(step)), ...step.detail[1].filter(row => canBreak(row, event)).map(row => tableRow(run, row)));
  add("Row taken", ...rows.map(row => tableRow(run, row)));
  for (const [name, value] of facts) add(name, value);
  if (event.node.lanes.length === 1) {
    const states = ["poll", "lease"].map(machine => run.stateAt(event.request, lane, machine, event.index));
    if (type !== "Stepped" && states[0]) add("State here", states.filter(Boolean).join(", lease "));
    add("Page owners", ...owners(run, event));
  }
  const heading = `${event.node.name}: ${invariant ? `${invariant} violated` : label}`;
  return [element("h3", "", heading), element("div", "where", where.join(" · ")), list];
}

/** The defects behind a run's main violation. */
function describeCause({name, cause: {heading, items, remarks}}) {
  const list = element("ul", "", ...items.map(item => element("li", "", item)));
  const made = element("details", "cause", element("summary", "", `${name}. ${heading}:`), list, ...remarks.map(remark => element("div", "remark", remark)));
  return Object.assign(made, {open: true});
}

function leadText(run, {event, part}) {
  return `${run.clockAt(event.t)?.slice(11) ?? `${event.t.toFixed(4)} s`}, ${event.node.name}: ${event.note.label} (${part})`;
}

function link(text, onClick) {
  const made = element("button", "link", text);
  made.addEventListener("click", onClick);
  return made;
}

/** A row of a table. Its defect is pointed out only if it can explain a violation of this run. */
function tableRow(run, row) {
  const [text, why, place, defect] = row;
  const isSuspect = run.violations.some(violation => canBreak(row, violation));
  const origin = defect ? `A row of ${run.name}` : [place, why].filter(Boolean).join(": ");
  const source = isSuspect ? `Added by defect ${defect}` : origin;
  const made = element("div", isSuspect ? "table-row defect" : "table-row", element("code", "", text), element("div", "source", source));
  made.title = place;
  return made;
}

/** One line for each request that owns pages on the event's rank just after it, the event's own request first. */
function owners(run, event) {
  const held = (run.holdsOn.get(event.node.lanes[0]) ?? []).filter(hold => hold.begin <= event.index && event.index < hold.end);
  const groups = [...groupBy(held, hold => hold.request)].sort(([a], [b]) => (b === event.request) - (a === event.request));
  const lines = groups.slice(0, OWNERS_MAX).map(([request, holds]) => `${run.requests[request].name}: ${holds.map(hold => hold.pages).join("; ")}`);
  if (groups.length > OWNERS_MAX) lines.push(`and ${groups.length - OWNERS_MAX} more requests`);
  return lines.map(line => element("div", "", line));
}
