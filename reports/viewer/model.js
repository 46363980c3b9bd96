// One run as page.py packed it: its events, the subset that the filters select, and the matching events of another run.

const ALL = -1;
const ABOUT_A_NODE = ["HealthReported", "Stalled", "Surveyed"]; // routine events that the view of one node shows
const RECURRING = ["CollectiveEntered", "HealthReported"]; // events that are the same only at the same moment
const SETUP_MAX = 40; // events without a request that are shown before the selected request begins

/** The number of leading items of an ascending array that are below `value`. */
function countBelow(sorted, value) {
  let low = 0, high = sorted.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (sorted[middle] < value) low = middle + 1; else high = middle;
  }
  return low;
}

function formatSeconds(seconds) {
  return `${seconds < 100 ? Number(seconds.toPrecision(3)) : Math.round(seconds)} s`;
}

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (groups.has(key)) groups.get(key).push(item); else groups.set(key, [item]);
  }
  return groups;
}

/** Whether an event is on one of these lanes, or of the whole network. */
function isNear({node}, lanes) {
  return !node.lanes.length || node.lanes.some(lane => lanes.has(lane));
}

/** Was this table row added by a defect that is to blame for the violation, or may be? */
function canBreak([, , , , blamedFor], violation) {
  return blamedFor.includes(violation.note.invariant);
}

class Run {
  constructor(data) {
    Object.assign(this, {name: data.name, notices: data.notices, first: data.first, headline: data.headline, focus: data.focus, opening: data.opening});
    Object.assign(this, {losses: data.losses, cause: data.cause, started: data.started});
    this.hosts = new Map(Object.entries(data.hosts));
    this.lanes = data.lanes.map(([name, role]) => ({name, role}));
    this.requests = data.requests.map(([name, room, attempt, related]) => ({name, room, attempt, related}));
    const nodes = data.nodes.map(([name, lanes]) => ({name, lanes}));
    const notes = data.notes.map(([type, label, tone, invariant, isLasting, plain]) => ({type, label, tone, invariant, isLasting, plain: plain || label}));
    const {gap, node, request, note, detail} = data.events;
    let micros = 0;
    this.events = gap.map((step, index) => ({
      index, t: (micros += step) / 1e6, node: nodes[node[index]], request: request[index], note: notes[note[index]],
      detail: data.details[detail[index]], twin: null, subject: data.blamed[index] ?? request[index],
    }));
    const lasting = (begin, length) => ({begin, end: begin + length});
    const spans = data.spans.map(([lane, request, machine, state, ...when]) => ({lane, request, machine, state, ...lasting(...when)}));
    const holds = data.holds.map(([lane, request, pages, ...when]) => ({lane, request, pages, ...lasting(...when)}));
    this.spansOf = groupBy(spans, span => span.request);
    this.holdsOf = groupBy(holds, hold => hold.request);
    this.holdsOn = groupBy(holds, hold => hold.lane);
    this.links = data.links.map(([kind, source, target, begin, length, outcome]) => ({kind, source, target, outcome, ...lasting(begin, length)}));
    this.faults = data.faults.map(([lanes, ...when]) => ({lanes, ...lasting(...when)}));
    this.violations = this.events.filter(event => event.note.invariant);
    this.troubles = this.events.filter(event => event.note.tone === "violation"); // with the steps that no row explains
    this.blows = data.blows.map(index => this.events[index]);
    this.harm = this.events[data.harm];
    this.overdueSince = new Map(data.overdue.map(([index, t]) => [this.events[index], t]));
    this.downtimes = this.findDowntimes();
    this.unreleased = new Set(data.unreleased.map(String));
    for (const [index, leads] of Object.entries(data.leads)) {
      const violation = this.events[index];
      violation.leads = Object.entries(leads).map(([lead, part]) => ({event: this.events[lead], part}));
      for (const {event, part} of violation.leads) event.lead ??= `${violation.note.invariant}: ${part}`;
    }
  }

  /** Whether any rank has a state or pages of the request just after an event. */
  isOpen(request, index) {
    const states = (this.spansOf.get(request) ?? []).filter(span => span.machine === "poll" && span.state !== "Retired");
    return [...states, ...this.holdsOf.get(request) ?? []].some(({begin, end}) => begin <= index && index < end);
  }

  /** The wall clock at a time of the run, as in "2027-01-06 05:41:58.123", or undefined. */
  clockAt(t) {
    const date = new Date((this.started ?? NaN) * 1000 + t * 1000);
    return isNaN(date) ? undefined : date.toISOString().slice(0, -1).replace("T", " ");
  }

  /** A time as the page names it: by the wall clock if that is known. */
  when(t) {
    return this.clockAt(t) ? `${this.clockAt(t).slice(0, -4)} UTC` : formatSeconds(t);
  }

  isUnreleased(request, lane) {
    return this.unreleased.has(String([lane, request]));
  }

  /** The stretches in which a lane's process is not running. */
  findDowntimes() {
    const found = [], open = new Map();
    for (const {index, node, note} of this.events) {
      for (const lane of node.lanes) {
        if (note.type === "NodeStopped" && !open.has(lane)) {
          open.set(lane, {lane, begin: index, end: this.events.length});
          found.push(open.get(lane));
        } else if (note.type === "NodeStarted" && open.has(lane)) {
          open.get(lane).end = index;
          open.delete(lane);
        }
      }
    }
    return found;
  }

  /** A request with its related ones, the names of the lanes that they use, and when. `hasShortSetup`: few events precede them. */
  scopeOf(request) {
    const own = this.requests.findIndex(each => each.name === request);
    const requests = own < 0 ? [] : [own, ...this.requests[own].related];
    const wanted = new Set(requests), mine = this.events.filter(event => wanted.has(event.request));
    const involved = new Set(mine.flatMap(event => event.node.lanes));
    for (const link of this.links) {
      const concerns = link.kind === "request" ? involved.has(link.source) : wanted.has(this.events[link.begin].request);
      if (concerns) involved.add(link.source).add(link.target);
    }
    const setup = this.events.slice(0, mine[0]?.index ?? 0).filter(event => event.request === ALL && event.note.tone !== "routine" && isNear(event, involved));
    return {
      requests, names: [...involved].map(lane => this.lanes[lane].name), hasShortSetup: setup.length <= SETUP_MAX,
      begin: mine[0]?.t ?? Infinity, end: mine.findLast(event => event.note.tone !== "routine")?.t ?? -Infinity,
    };
  }

  /** The events and lanes that pass the filters. A request brings its related requests, and what its nodes do meanwhile in any of `runs`. */
  select({request, node, hiddenLanes, routine, runs}) {
    let events = this.events, lanes = this.lanes.map((_, lane) => lane), requests = [];
    if (node !== null) {
      ({events, lanes} = this.around(node));
    } else if (request !== null) {
      const scopes = runs.map(run => run.scopeOf(request)), names = new Set(scopes.flatMap(scope => scope.names));
      ({requests} = scopes[runs.indexOf(this)]);
      lanes = lanes.filter(lane => names.has(this.lanes[lane].name));
      const wanted = new Set(requests), involved = new Set(lanes);
      const from = scopes.every(scope => scope.hasShortSetup) ? -Infinity : Math.min(...scopes.map(scope => scope.begin));
      const to = Math.max(...scopes.map(scope => scope.end));
      const isContext = ({t, note, lead}) => lead || note.isLasting || (from <= t && t <= to);
      const isShown = event => event.request === ALL ? isNear(event, involved) && isContext(event) : wanted.has(event.request);
      events = requests.length ? events.filter(isShown) : [];
    }
    const isShown = lane => !hiddenLanes.has(this.lanes[lane].name);
    const isWanted = note => routine || note.tone !== "routine" || (node !== null && ABOUT_A_NODE.includes(note.type));
    events = events.filter(({node, note, lead}) => (lead || isWanted(note)) && (!node.lanes.length || node.lanes.some(isShown)));
    return {events, lanes: lanes.filter(isShown), requests, node};
  }

  /** A node's events that belong to no request, the lanes of the servers that it calls, and the faults of those. */
  around(name) {
    const own = new Set(this.events.find(event => event.node.name === name)?.node.lanes);
    // A disagreement needs the other ranks too.
    const leads = this.violations.filter(event => event.node.name === name).flatMap(event => event.leads ?? []);
    for (const lane of leads.flatMap(({event}) => event.node.lanes)) own.add(lane);
    const called = this.links.filter(link => link.kind === "request" && own.has(link.source)).map(link => link.target);
    const involved = new Set([...own, ...called]);
    const isShown = ({node, note}) => node.name === name || node.lanes.some(lane => (note.tone === "fault" ? involved : own).has(lane));
    return {events: this.events.filter(event => event.request === ALL && isShown(event)), lanes: [...involved].sort((a, b) => a - b)};
  }

  /** The state of a request's machine on a lane just after an event, or undefined. */
  stateAt(request, lane, machine, index) {
    const lasts = span => index < span.end || span.end === this.events.length - 1;
    const fits = span => span.lane === lane && span.machine === machine && span.begin <= index && lasts(span);
    return this.spansOf.get(request)?.findLast(fits)?.state;
  }

  /** The latest step before a violation that took a row to blame for it, in the same request or a related one. */
  defectiveStepBefore(event) {
    const own = event.subject;
    const requests = own === ALL ? [] : [own, ...this.requests[own].related];
    const isDefective = ({index, request, detail: [, rows]}) => index < event.index && requests.includes(request) && rows.some(row => canBreak(row, event));
    return this.events.findLast(isDefective);
  }
}

/** Relates in `to` the requests that are related in `from`, so that both panes show the same ones. */
function shareRelated(from, to) {
  const places = new Map(to.requests.map(({name}, place) => [name, place]));
  for (const {name, related} of from.requests) {
    const twin = to.requests[places.get(name)];
    const others = related.map(other => places.get(from.requests[other].name)).filter(place => place !== undefined);
    if (twin) twin.related = [...new Set([...twin.related, ...others])];
  }
}

/** Links each event to its twin in the other run: the same thing on the same node, at the same time or else as the same occurrence. */
function matchRuns(one, other) {
  shareRelated(one, other);
  shareRelated(other, one);
  const keyIn = run => ({node, note, request}) => {
    const what = ["Reserved", "Released", "WriteLanded"].includes(note.type) ? note.plain.replace(/ \d.*/, "") : note.plain;
    return [node.name, run.requests[request]?.name, what].join("\n");
  };
  const theirs = groupBy(other.events, keyIn(other));
  for (const [key, events] of groupBy(one.events, keyIn(one))) {
    const others = theirs.get(key) ?? [], othersAt = groupBy(others, event => event.t), isSingle = event => !event.twin;
    for (const [t, own] of groupBy(events, event => event.t)) pairInOrder(own, othersAt.get(t) ?? []);
    pairInOrder(events.filter(isSingle), others.filter(isSingle));
  }
}

function pairInOrder(events, others) {
  others.slice(0, events.length).forEach((twin, nth) => {
    if (RECURRING.includes(twin.note.type) && Math.abs(twin.t - events[nth].t) > TWINS_APART_S) return;
    twin.twin = events[nth];
    events[nth].twin = twin;
  });
}
