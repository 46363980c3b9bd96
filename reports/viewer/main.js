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
    this.panes = runs.map(run => new Pane(run, looks, data.invariants, pane => this.activate(pane)));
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
    this.open(data.request);
  }

  get shown() {
    return this.panes.filter(pane => !pane.root.hidden);
  }

  /** Starts at the event in the address, else at the main violation. */
  open(request) {
    const [, run, number] = location.hash.match(/^#run=(\d)&event=(\d+)$/) ?? [];
    const linked = this.panes[run - 1]?.run.events[number - 1];
    const pane = linked ? this.panes[run - 1] : this.panes.find(each => each.run.first !== null) ?? this.panes[0];
    const first = pane.run.events[pane.run.first];
    if (request === null && pane.run.opening) this.setRequest(pane.run.opening.request);
    else if (request === null && (linked ?? first)) this.setSubject(pane.run, linked ?? first);
    else this.setRequest(request ?? pane.run.requests[pane.run.focus]?.name);
    if (request === null && !linked && first) this.hideBystanders(pane.run, first);
    this.filter();
    const asked = request === null ? first : pane.events.find(event => event.note.tone === "violation");
    if (linked ?? asked) this.reveal(pane, linked ?? asked);
  }

  /** When ranks disagree, hides the ranks of the other side, which would push them out of sight. */
  hideBystanders(run, violation) {
    const entries = (violation.leads ?? []).filter(({event}) => event.note.type === "CollectiveEntered");
    if (!entries.length) return;
    const otherSide = run.lanes[violation.node.lanes[0]]?.role === "decode" ? "prefill" : "decode";
    const bystanders = run.lanes.filter(lane => lane.role === otherSide);
    if (bystanders.length > 1) this.hiddenLanes = new Set(bystanders.map(lane => lane.name));
    for (const box of byId("ranks").querySelectorAll("input")) box.checked = !this.hiddenLanes.has(box.value);
  }

  setRequest(name) {
    byId("request").value = this.requestNames.indexOf(name);
  }

  /** Filters by the request that an event is about; for a violation without one, by its node. */
  setSubject(run, event) {
    const node = event.note.invariant && event.subject === ALL ? this.nodeNames.indexOf(event.node.name) : -1;
    if (node < 0) this.setRequest(run.requests[event.subject]?.name);
    else byId("request").value = this.requestNames.length + node;
  }

  fillControls(data, runs) {
    byId("story").textContent = data.story;
    byId("command").textContent = data.command;
    byId("spacing").value = data.byOrder ? "order" : "time";
    byId("show-overview").checked = runs.some(isLong);
    byId("compare").checked = runs.length > 1;
    byId("compare").parentElement.hidden = runs.length < 2;
    byId("next-violation").disabled = runs.every(run => run.first === null);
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
      element("span", "", "◆ violation"), canCompare ? element("span", "", "+ only in this run") : "", element("span", "", "↑ ↓ step"),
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
    const zoom = factor => this.shown.forEach(pane => pane.setZoom(pane.zoom * factor));
    const page = () => Math.max(1, Math.floor(this.active.height / this.active.zoom) - 1);
    const keys = new Map(Object.entries({
      ArrowDown: () => step(1), ArrowRight: () => step(1), ArrowUp: () => step(-1), ArrowLeft: () => step(-1),
      PageDown: () => step(page()), PageUp: () => step(-page()), Home: () => step(-Infinity), End: () => step(Infinity),
      n: () => this.nextViolation(1), p: () => this.nextViolation(-1),
      "+": () => zoom(1.5), "=": () => zoom(1.5), "-": () => zoom(1 / 1.5), 0: () => zoom(0),
    }));
    document.addEventListener("keydown", press => {
      if (!keys.has(press.key) || press.ctrlKey || press.metaKey || press.altKey || press.target.matches("select")) return;
      press.preventDefault();
      keys.get(press.key)();
    });
    const buttons = {"zoom-in": "+", "zoom-out": "-", "zoom-fit": "0", "next-violation": "n"};
    for (const [id, key] of Object.entries(buttons)) byId(id).addEventListener("click", keys.get(key));
    for (const pane of this.panes) pane.headline.addEventListener("click", () => this.reveal(pane, pane.run.events[pane.run.first], true));
    byId("theme").addEventListener("click", () => {
      document.documentElement.classList.toggle("dark");
      this.shown.forEach(pane => pane.draw());
    });
    document.addEventListener("click", ({target}) => {
      for (const popup of document.querySelectorAll("details[open]")) popup.open = popup.contains(target);
    });
  }

  filter() {
    const isComparing = byId("compare").checked;
    const filters = {
      request: this.requestNames[byId("request").value] ?? null, hiddenLanes: this.hiddenLanes,
      node: this.nodeNames[byId("request").value - this.requestNames.length] ?? null,
      routine: byId("routine").checked, byOrder: byId("spacing").value === "order",
    };
    byId("ranks").firstElementChild.textContent = this.hiddenLanes.size ? `Ranks (${this.hiddenLanes.size} hidden)` : "Ranks";
    document.querySelector("main").classList.toggle("comparing", isComparing);
    for (const pane of this.panes) pane.root.hidden = !isComparing && pane !== this.active;
    byId("causes").replaceChildren(...this.shown.map(pane => pane.run).filter(run => run.cause).map(describeCause));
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

  /** Makes a pane the one that the keys move, and brings the other to the corresponding event. */
  activate(pane) {
    this.active = pane;
    for (const each of this.shown) {
      each.root.classList.toggle("active", each === pane);
      if (each !== pane) each.follow(pane);
    }
    // Browsers throttle changes of the address, so it follows once the selection rests.
    clearTimeout(this.addressTimer);
    const address = pane.selected && `#run=${this.panes.indexOf(pane) + 1}&event=${pane.selected.index + 1}`;
    if (address) this.addressTimer = setTimeout(() => history.replaceState(null, "", address), 200);
  }

  /** Selects an event. Changes the filters if they hide it, or with `refocus` if they show something unrelated. */
  reveal(pane, event, refocus = false) {
    const isUnrelated = pane.node ? event.subject !== ALL || event.node.name !== pane.node : pane.requests.length && !pane.requests.includes(event.subject);
    if (!pane.events.includes(event) || (refocus && isUnrelated)) {
      this.setSubject(pane.run, event);
      if (event.note.tone === "routine") byId("routine").checked = true;
      this.hiddenLanes.clear();
      for (const box of byId("ranks").querySelectorAll("input")) box.checked = true;
      this.filter();
    }
    pane.show(pane.events.indexOf(event), true);
    this.activate(pane);
  }

  nextViolation(direction) {
    const pane = [this.active, ...this.shown].find(each => each.run.first !== null);
    if (!pane) return;
    const violations = pane.run.events.filter(event => event.note.tone === "violation"), at = pane.selected?.index ?? -1;
    if (direction < 0) violations.reverse();
    this.reveal(pane, violations.find(event => (event.index - at) * direction > 0) ?? violations[0], true);
  }
}

document.documentElement.classList.toggle("dark", matchMedia("(prefers-color-scheme: dark)").matches);
unpack().then(data => new Viewer(data));
