// Unpacks the data, creates a pane for each run, and connects the controls and keys.

const byId = id => document.getElementById(id);

async function unpack() {
  const bytes = Uint8Array.from(atob(byId("data").textContent), character => character.charCodeAt(0));
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"))).json();
}

class Viewer {
  constructor(data) {
    const runs = data.runs.map(run => new Run(run));
    const looks = new Map(data.looks.map(([machine, state, fill, text, short]) => [`${machine} ${state}`, {fill, text, short}]));
    if (runs.length > 1) matchRuns(...runs);
    this.panes = runs.map(run => new Pane(run, looks, data.invariants, pane => this.activate(pane), (pane, event) => this.reveal(pane, event)));
    this.active = this.panes[0];
    this.requestNames = [...new Set(runs.flatMap(run => run.requests.map(request => request.name)))];
    const ofNodes = runs.flatMap(run => run.events.filter(event => event.note.invariant && event.subject === ALL));
    this.brokenNodes = groupBy(ofNodes, event => event.node.name);
    this.nodeNames = [...this.brokenNodes.keys()]; // their options follow those of the requests
    this.hiddenLanes = new Set();
    document.querySelector("main").replaceChildren(...this.panes.map(pane => pane.root));
    this.fillControls(data, runs);
    this.fillLegend(data.looks, runs.length > 1);
    this.connect();
    this.open(data.request, data.outages);
    restoreAddress(this);
  }

  get shown() {
    return this.panes.filter(pane => !pane.root.hidden);
  }

  /** Starts at the main violation, or at that of the request that the command line has named. */
  open(request, outages) {
    const pane = this.panes.find(each => each.run.first !== null) ?? this.panes[0];
    const first = pane.run.events[pane.run.first];
    if (first) this.setSubject(pane.run, first);
    this.fillStory(storyOf(pane.run, {...this.filters, runs: this.panes.map(each => each.run)}, outages));
    if (request === null && pane.run.opening) this.setRequest(pane.run.opening.request);
    else if (request !== null || !first) this.setRequest(request ?? pane.run.requests[pane.run.focus]?.name);
    if (request === null && first) this.hideBystanders(pane.run, first);
    this.filter();
    const asked = request === null ? first : pane.events.find(event => event.note.tone === "violation" || event === first);
    if (asked) this.reveal(pane, asked);
  }

  fillStory(steps) {
    this.story = steps.map((step, number) => ({...step, button: stepElement(step, number, this.panes.map(pane => pane.run))}));
    const subject = byId("request").value;
    for (const {run, event, button} of this.story) {
      button.addEventListener("click", () => {
        // The story is that of one request, also where a step belongs to none.
        if (event.subject === ALL && Number(byId("request").value) !== ALL) byId("request").value = subject;
        this.filter();
        this.reveal(this.panes.find(pane => pane.run === run), event, event.subject !== ALL);
      });
    }
    byId("steps").append(...this.story.map(step => step.button));
    byId("turning-points").hidden = !steps.length;
  }

  /** When ranks disagree, hides the ranks of the other side, which would push them out of sight. */
  hideBystanders(run, violation) {
    const entries = (violation.leads ?? []).filter(({event}) => event.note.type === "CollectiveEntered");
    if (!entries.length) return;
    const otherSide = run.lanes[violation.node.lanes[0]]?.role === "decode" ? "prefill" : "decode";
    const bystanders = run.lanes.filter(lane => lane.role === otherSide);
    if (bystanders.length > 1) this.hideLanes(bystanders.map(lane => lane.name));
  }

  hideLanes(names) {
    this.hiddenLanes = new Set(names);
    for (const box of byId("ranks").querySelectorAll("input")) box.checked = !this.hiddenLanes.has(box.value);
  }

  setRequest(name) {
    byId("request").value = this.requestNames.indexOf(name);
  }

  /** Filters by the request that an event is about; for a violation without one, by its node. */
  setSubject(run, event) {
    if (event.note.invariant && event.subject === ALL) this.setNode(event.node.name);
    else this.setRequest(run.requests[event.subject]?.name);
  }

  setNode(name) {
    const node = this.nodeNames.indexOf(name);
    byId("request").value = node < 0 ? ALL : this.requestNames.length + node;
  }

  fillControls(data, runs) {
    byId("story").textContent = data.story;
    byId("command").textContent = data.command;
    byId("spacing").value = data.byOrder ? "order" : "time";
    byId("show-overview").checked = runs.some(isLong);
    byId("compare").checked = runs.length > 1;
    byId("compare").parentElement.hidden = runs.length < 2;
    byId("causes").append(...runs.filter(run => run.cause).map(describeCause));
    const violations = runs.flatMap(run => run.events.filter(event => event.note.invariant).map(event => [run.requests[event.subject]?.name, event.note.invariant]));
    const broken = groupBy(violations, ([name]) => name);
    byId("request").append(new Option("all", ALL));
    this.requestNames.forEach((name, number) => {
      const ids = [...new Set(broken.get(name)?.map(([, id]) => id))];
      byId("request").append(new Option(ids.length ? `${name} ✕ ${ids.join(" ")}` : name, number));
    });
    this.nodeNames.forEach((name, number) => {
      const ids = new Set(this.brokenNodes.get(name).map(event => event.note.invariant));
      byId("request").append(new Option(`node ${name} ✕ ${[...ids].join(" ")}`, this.requestNames.length + number));
    });
    for (const name of new Set(runs.flatMap(run => run.lanes.map(lane => lane.name)))) {
      const box = Object.assign(element("input"), {type: "checkbox", checked: true, value: name});
      byId("ranks").lastElementChild.append(element("label", "", box, ` ${name}`));
    }
  }

  fillLegend(looks, canCompare) {
    const item = (text, style) => {
      const swatch = element("i");
      Object.assign(swatch.style, style);
      return element("span", "", swatch, text);
    };
    const line = (width, kind, colour) => ({border: 0, borderTop: `${width}px ${kind} var(--${colour})`, width: "18px", height: "5px"});
    const states = wanted => looks.filter(([machine]) => machine === wanted).map(([, state, fill]) => item(state, {background: fill, width: wanted === "poll" ? "" : "6px"}));
    byId("legend").append(
      element("b", "", "Poll"), ...states("poll"), element("b", "", "Lease"), ...states("lease"),
      item("owns pages", {background: "var(--ink)", width: "2px", border: 0}), item("fault", {background: "var(--fault-band)"}),
      item("message", line(1, "solid", "ink")), item("HTTP", line(1, "dashed", "http")), item("KV write", line(4, "solid", "accent")),
      element("span", "", "◆ violation"), canCompare ? element("span", "", "+ only in this run") : "",
    );
  }

  connect() {
    document.querySelector("nav").addEventListener("change", ({target}) => {
      if (target.closest("#ranks")) this.hiddenLanes[target.checked ? "delete" : "add"](target.value);
      if (target.id === "spacing") this.panes.forEach(pane => pane.zoom = ROW_HEIGHT);
      this.filter();
    });
    // After a choice with the mouse, the arrow keys should step through events and not through the options.
    for (const select of document.querySelectorAll("select")) {
      select.addEventListener("pointerdown", () => select.addEventListener("change", () => select.blur(), {once: true}));
    }
    const step = rows => this.active.show(this.active.row + rows) ?? this.activate(this.active);
    const zoom = factor => {
      this.shown.forEach(pane => pane.setZoom(pane.zoom * factor));
      this.activate(this.active);
    };
    const page = () => Math.max(1, Math.floor(this.active.height / this.active.zoom) - 1);
    const keys = new Map(Object.entries({
      ArrowDown: () => step(1), ArrowRight: () => step(1), ArrowUp: () => step(-1), ArrowLeft: () => step(-1),
      PageDown: () => step(page()), PageUp: () => step(-page()), Home: () => step(-Infinity), End: () => step(Infinity),
      n: () => this.nextViolation(1), p: () => this.nextViolation(-1), o: () => this.switchPane(),
      ...Object.fromEntries([1, 2, 3, 4].map(number => [number, () => this.story[number - 1]?.button.click()])),
      "+": () => zoom(1.5), "=": () => zoom(1.5), "-": () => zoom(1 / 1.5), 0: () => zoom(0),
    }));
    document.addEventListener("keydown", press => {
      if (!keys.has(press.key) || press.ctrlKey || press.metaKey || press.altKey || press.target.matches("select")) return;
      press.preventDefault();
      keys.get(press.key)();
    });
    const buttons = {"zoom-in": "+", "zoom-out": "-", "zoom-fit": "0", "next-violation": "n", "previous-violation": "p"};
    for (const [id, key] of Object.entries(buttons)) byId(id).addEventListener("click", keys.get(key));
    for (const pane of this.panes) pane.headline.addEventListener("click", () => this.reveal(pane, pane.run.events[pane.run.first], true));
    byId("theme").addEventListener("click", () => {
      document.documentElement.classList.toggle("dark");
      this.shown.forEach(pane => pane.draw());
    });
    document.addEventListener("click", ({target}) => {
      for (const popup of document.querySelectorAll("details[open]:has(.popup)")) popup.open = popup.contains(target);
    });
    addEventListener("hashchange", () => restoreAddress(this));
    // A pane that has changed its size scrolls on its own.
    const resized = new ResizeObserver(() => this.activate(this.active));
    for (const pane of this.panes) resized.observe(pane.scroller);
  }

  get filters() {
    return {
      request: this.requestNames[byId("request").value] ?? null, hiddenLanes: this.hiddenLanes,
      node: this.nodeNames[byId("request").value - this.requestNames.length] ?? null,
      routine: byId("routine").checked, byOrder: byId("spacing").value === "order",
      runs: (byId("compare").checked ? this.panes : [this.active]).map(pane => pane.run),
    };
  }

  filter() {
    const isComparing = byId("compare").checked && this.panes.length > 1, {filters} = this;
    byId("ranks").firstElementChild.textContent = this.hiddenLanes.size ? `Ranks (${this.hiddenLanes.size} hidden)` : "Ranks";
    document.querySelector("main").classList.toggle("comparing", isComparing);
    for (const pane of this.panes) pane.root.hidden = !isComparing && pane !== this.active;
    this.showOverview();
    for (const pane of this.shown) pane.filter(filters, isComparing);
    this.activate(this.active);
  }

  showOverview() {
    byId("overview").hidden = !byId("show-overview").checked;
    if (byId("overview").hidden) return;
    for (const pane of this.shown) pane.overview ??= overviewOf(pane.run, event => this.reveal(pane, event, true));
    byId("overview").replaceChildren(...this.shown.map(pane => pane.overview));
  }

  /** Makes a pane the one that the keys move, and brings the other to the same moment. */
  activate(pane) {
    this.active = pane;
    if (pane.moment !== undefined) pane.show(pane.row);
    for (const each of this.shown) {
      each.root.classList.toggle("active", each === pane);
      if (each !== pane) each.follow(pane);
    }
    for (const {event, button} of this.story) button.ariaCurrent = String(event === pane.selected);
    this.countViolations();
    // Browsers throttle changes of the address, so it follows once the selection rests.
    clearTimeout(this.addressTimer);
    const address = addressOf(this);
    if (address) this.addressTimer = setTimeout(() => history.replaceState(null, "", address), 200);
  }

  /** Gives the keys to the other run, at the same moment. Without Compare, it also replaces the one in sight. */
  switchPane() {
    const before = this.active, other = this.panes.find(pane => pane !== before);
    if (!other) return;
    if (other.root.hidden) this.showPane(other);
    other.follow(before);
    // Several rows of one run may lead to the same row of the other.
    const {from, to} = this.lastSwitch ?? {}, row = to === before.selected ? other.events.indexOf(from) : -1;
    if (row >= 0) other.show(row);
    this.lastSwitch = {from: before.selected, to: other.selected};
    this.activate(other);
  }

  showPane(pane) {
    this.active = pane;
    this.filter();
  }

  /** Selects an event. Changes only those filters that hide it, or with `refocus` a filter for something unrelated. */
  reveal(pane, event, refocus = false) {
    if (pane.root.hidden) this.showPane(pane);
    const isUnrelated = pane.node ? event.subject !== ALL || event.node.name !== pane.node : pane.requests.length && !pane.requests.includes(event.subject);
    const own = event.node.lanes.map(lane => pane.run.lanes[lane].name);
    const remedies = [
      () => own.every(name => this.hiddenLanes.has(name)) && this.hideLanes([...this.hiddenLanes].filter(name => !own.includes(name))),
      () => byId("routine").checked ||= event.note.tone === "routine" && !event.lead,
      () => this.setSubject(pane.run, event),
      () => this.setRequest(null),
    ];
    if (refocus && isUnrelated) {
      this.setSubject(pane.run, event);
      this.filter();
    }
    while (!pane.events.includes(event) && remedies.length) {
      remedies.shift()();
      this.filter();
    }
    pane.show(pane.events.indexOf(event), true);
    this.activate(pane);
  }

  /** The pane through whose violations `n` and `p` step, if there is one. */
  get brokenPane() {
    return [this.active, ...this.panes].find(pane => pane.run.troubles.length);
  }

  countViolations() {
    const pane = this.brokenPane, troubles = pane?.run.troubles ?? [], place = pane === this.active ? troubles.indexOf(pane.selected) : -1;
    byId("violations").hidden = !pane;
    byId("violation-count").textContent = place < 0 ? `${troubles.length} in all` : `${place + 1} of ${troubles.length}`;
    byId("next-violation").disabled = byId("previous-violation").disabled = place === 0 && troubles.length === 1;
  }

  nextViolation(direction) {
    const pane = this.brokenPane;
    if (!pane) return;
    const violations = direction < 0 ? pane.run.troubles.toReversed() : pane.run.troubles, at = pane.selected?.index ?? -1;
    this.reveal(pane, violations.find(event => (event.index - at) * direction > 0) ?? violations[0], true);
  }
}

document.documentElement.classList.toggle("dark", matchMedia("(prefers-color-scheme: dark)").matches);
unpack().then(data => new Viewer(data));
