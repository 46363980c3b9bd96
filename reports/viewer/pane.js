// Shows one run and scrolls through it. Only the rows in sight exist in the document, so long runs stay fast.

const ROW_HEIGHT = 20, LABEL_HEIGHT = 14, MARGIN = 16;
const PAUSE_S = 1; // a gap is left where at least this much time passes between two rows
const ROWS_PER_DECADE = 2; // such a gap grows with the logarithm of its duration
const NAME_LENGTH_MAX = 16; // longer node names are left to the lane's head
const ROLE_WIDTHS = {bootstrap: 50, decode: 38}, SHORT_ROLES = {bootstrap: "boot", decode: "dec"}; // a narrower lane has the short name
const TEXT_WIDTH = 300; // the labels keep this much of the pane, and the lanes scroll under them
const TAGGED_WIDTH = 430; // narrower labels have no room for their part in a violation
const TWINS_APART_S = 0.05; // twins further apart are not the same moment
const SHEET_HEIGHT_MAX = 16e6; // browsers cannot lay out much taller elements

class Pane {
  /** `onSelect` is called when the user picks a row or this pane, and `onPick` with an event to which a link leads. */
  constructor(run, looks, invariants, onSelect, onPick) {
    Object.assign(this, {run, looks, invariants, onSelect, onPick, zoom: ROW_HEIGHT, events: [], lanes: [], row: 0, request: run.focus});
    this.root = document.getElementById("pane").content.firstElementChild.cloneNode(true);
    for (const part of ["scroller", "heads", "sheet", "rows", "detail", "headline"]) this[part] = this.root.querySelector(`.${part}`);
    this.root.classList.toggle("broken", run.first !== null);
    this.root.querySelector("h2").textContent = run.name;
    this.root.querySelector(".notices").append(...run.notices.map(notice => element("li", "", notice)));
    this.root.querySelector(".losses").textContent = run.losses;
    Object.assign(this.headline, {textContent: run.headline, disabled: run.first === null});
    this.scroller.setAttribute("aria-label", `Events of ${run.name}`);
    this.scroller.addEventListener("scroll", () => this.draw());
    this.scroller.addEventListener("focus", () => this.scroller.matches(":focus-visible") && onSelect(this));
    this.sheet.addEventListener("click", click => this.click(click));
    new ResizeObserver(() => this.layOut(true)).observe(this.scroller);
  }

  get selected() {
    return this.events[this.row];
  }

  get height() {
    return this.scroller.clientHeight - this.heads.offsetHeight;
  }

  /** Applies the filters and the spacing, and keeps the selection on the same event or the next one. */
  filter(filters, isComparing) {
    const index = this.selected?.index ?? 0;
    Object.assign(this, this.run.select(filters), {isComparing, byOrder: filters.byOrder});
    const {events} = this, start = events[0]?.t, duration = events.at(-1)?.t - start;
    this.indexes = events.map(event => event.index);
    this.times = events.map(event => event.t);
    this.pauses = [];
    if (this.byOrder || !duration) this.placeByOrder();
    else this.places = events.map(event => (event.t - start) / duration * (events.length - 1));
    const shown = new Set(this.indexes), lanes = new Set(this.lanes);
    this.links = this.run.links.filter(link => shown.has(link.begin) && lanes.has(link.source) && lanes.has(link.target))
      .map(link => ({...link, from: this.placeOf(link.begin), to: this.placeOf(link.end)}));
    this.row = Math.max(0, Math.min(countBelow(this.indexes, index), events.length - 1));
    this.setZoom(this.zoom);
  }

  /** Gives each event one row, and each pause as many as make it look long. */
  placeByOrder() {
    let place = -1;
    this.places = this.events.map((event, row) => {
      const seconds = event.t - this.events[row - 1]?.t;
      if (seconds >= PAUSE_S) {
        // Idle time after a request has ended must not look like a hang.
        const isWait = !this.requests.length || this.run.isOpen(this.requests[0], this.events[row - 1].index);
        const rows = isWait ? 1 + Math.floor(ROWS_PER_DECADE * Math.log10(seconds)) : 1;
        this.pauses.push({from: place + 0.5, to: place + rows + 0.5, seconds, isWait});
        place += rows;
      }
      return ++place;
    });
  }

  /** The requests whose states are drawn: the filtered one and one related to it, else the selected event's. A node has none. */
  barRequests() {
    if (this.node) return [];
    return this.requests.length ? this.requests.slice(0, 2) : [this.request];
  }

  hasBars(lane) {
    return !["router", "bootstrap"].includes(this.run.lanes[lane].role);
  }

  rowY(row) {
    return MARGIN + this.places[row] * this.zoom;
  }

  rowAt(y) {
    return countBelow(this.places, (y - MARGIN) / this.zoom);
  }

  /** Where an event is, before zooming. One that is filtered out lies between its visible neighbours. */
  placeOf(index) {
    const row = countBelow(this.indexes, index), {places} = this;
    if (this.indexes[row] === index) return places[row];
    return ((places[row - 1] ?? -Infinity) + (places[row] ?? Infinity)) / 2;
  }

  placeY(place) {
    return Math.max(0, Math.min(MARGIN + place * this.zoom, 2 * MARGIN + this.places.at(-1) * this.zoom));
  }

  /** Sets the pixels per event, between fitting the whole run and the largest useful size. */
  setZoom(zoom) {
    const gaps = Math.max(1, this.places.at(-1) ?? 0), fitting = Math.max(1, this.height - 2 * MARGIN) / gaps;
    const most = Math.min(this.byOrder ? 2 * ROW_HEIGHT : Infinity, SHEET_HEIGHT_MAX / gaps);
    this.zoom = Math.min(most, Math.max(zoom, Math.min(fitting, ROW_HEIGHT)));
    this.layOut(true);
  }

  layOut(centre) {
    if (!this.places || this.root.hidden) return;
    const width = this.scroller.clientWidth, count = this.lanes.length;
    const least = this.requests.length > 1 ? 2 * BARS_WIDTH + 12 : BARS_WIDTH + 10;
    const timeWidth = this.run.started === null ? 66 : 92;
    this.textWidth = Math.min(TEXT_WIDTH, Math.floor(0.6 * width));
    this.timeWidth = width >= Math.min(600, timeWidth + count * least + this.textWidth) ? timeWidth : 0;
    const room = width - this.timeWidth;
    this.laneWidth = Math.floor(Math.max(least, Math.min(104, Math.min(0.38 * room, room - this.textWidth) / count)));
    this.lanesEnd = this.timeWidth + count * this.laneWidth;
    const sheetWidth = `${Math.max(width, this.lanesEnd + this.textWidth)}px`;
    this.root.style.setProperty("--text-width", `${this.textWidth}px`);
    this.heads.style.width = this.sheet.style.width = sheetWidth;
    this.sheet.style.height = `${this.events.length ? this.rowY(this.events.length - 1) + MARGIN : 0}px`;
    this.show(this.row, centre, this.moment);
  }

  /** Selects a row and scrolls it into sight. `moment` is the other pane's time, if this one only follows it. */
  show(row, centre = false, moment = undefined) {
    this.row = Math.max(0, Math.min(row, this.events.length - 1));
    this.moment = moment;
    if (this.selected && this.selected.request !== ALL) this.request = this.selected.request;
    this.drawHeads();
    this.detail.replaceChildren(...(this.selected ? [...this.lag(), ...describe(this.run, this.selected, this.invariants, event => this.onPick(this, event))] : []));
    const y = this.rowY(this.row), {scrollTop} = this.scroller, slack = Math.min(2 * ROW_HEIGHT, this.height / 3);
    if (centre || y < scrollTop - ROW_HEIGHT || y > scrollTop + this.height + ROW_HEIGHT) this.scroller.scrollTop = y - this.height * 0.7;
    else this.scroller.scrollTop = Math.max(Math.min(scrollTop, y - slack), y + slack - this.height);
    this.scrollToLane();
    this.draw();
  }

  /** Says so if this run has no row at the other pane's time. */
  lag() {
    const seconds = this.moment - this.selected.t;
    if (!(Math.abs(seconds) > TWINS_APART_S)) return [];
    const nearest = seconds > 0 ? `The last was ${formatSeconds(seconds)} earlier:` : `The first comes ${formatSeconds(-seconds)} later:`;
    return [element("div", "lag", `No row at ${this.run.when(this.moment)}. ${nearest}`)];
  }

  /** Brings the selected event's lane into sight, and if possible those of the events that lead to it. */
  scrollToLane() {
    const {scroller, laneWidth, selected} = this, visible = scroller.clientWidth - this.textWidth;
    for (const {node} of selected ? [...(selected.leads ?? []).map(lead => lead.event), selected] : []) {
      const column = this.lanes.indexOf(node.lanes[0]), left = this.timeWidth + column * laneWidth;
      if (column >= 0) scroller.scrollLeft = Math.max(Math.min(scroller.scrollLeft, left), left + laneWidth - visible);
    }
  }

  /** Shows the other pane's moment: the twin of its selection, or else the latest row by then. */
  follow(other) {
    if (!other.selected) return this.show(0);
    const {t, twin} = other.selected, twinRow = twin && Math.abs(twin.t - t) <= TWINS_APART_S ? this.events.indexOf(twin) : -1;
    this.show(twinRow < 0 ? countBelow(this.times, t + 1e-9) - 1 : twinRow, false, t);
    this.scroller.scrollTop = this.rowY(this.row) - (other.rowY(other.row) - other.scroller.scrollTop) + this.heads.offsetHeight - other.heads.offsetHeight;
    this.scroller.scrollLeft = other.scroller.scrollLeft;
    this.draw();
  }

  click(click) {
    if (!this.events.length) return;
    const y = click.clientY - this.sheet.getBoundingClientRect().top;
    this.show(Number(click.target.closest(".row")?.dataset.row ?? this.rowAt(y)));
    this.onSelect(this);
  }

  /** The lane names, each with the request's poll and lease at the selected event. */
  drawHeads() {
    const shown = this.barRequests(), request = shown.includes(this.request) ? this.request : shown[0];
    const sized = (head, width) => Object.assign(head.style, {width: `${width}px`}) && head;
    const chip = (lane, machine) => {
      const state = this.selected && this.run.stateAt(request, lane, machine, this.selected.index);
      const look = this.looks.get(`${machine} ${state}`), made = element("div", `chip ${machine}`);
      if (!look) return made;
      Object.assign(made, {textContent: state.length * 5.6 < this.laneWidth - 4 ? state : look.short, title: `${machine}: ${state}`});
      Object.assign(made.style, {background: look.fill, color: look.text});
      return made;
    };
    const heads = this.lanes.map(lane => {
      const {name, role} = this.run.lanes[lane];
      const parts = name.split(/(?=[/:])/).flatMap(part => [part, element("wbr")]);
      const word = this.laneWidth < (ROLE_WIDTHS[role] ?? 0) ? SHORT_ROLES[role] : role;
      const head = element("div", "head lane", element("b", "", ...parts), element("small", "", word), chip(lane, "poll"), chip(lane, "lease"));
      if (this.run.isUnreleased(request, lane)) head.querySelector("small").replaceWith(element("div", "unreleased", "never released"));
      const host = this.run.hosts.get(name);
      if (host) head.querySelector("b").after(element("small", "host", host));
      return sized(Object.assign(head, {title: `${name} (${role}${host ? ` on ${host}` : ""})`}), this.laneWidth);
    });
    const [first, second] = shown.map(each => this.run.requests[each]?.name), name = this.run.requests[request]?.name;
    const sides = second ? [element("div", "", `bars: ${second} left, ${first} right`)] : [];
    const caption = name ? [...sides, element("div", "chip", `poll of ${name}`), element("div", "chip", `lease of ${name}`)] : [];
    const now = this.selected ? [element("b", "moment", `at ${this.run.when(this.moment ?? this.selected.t)}`)] : [];
    const time = sized(element("div", "head", element("small", "", this.run.started === null ? "time (s)" : "time (UTC)")), this.timeWidth);
    this.heads.replaceChildren(...(this.timeWidth ? [time] : []), ...heads, element("div", "head caption", ...now, ...caption));
  }

  draw() {
    const canvas = this.sheet.querySelector("canvas"), top = this.scroller.scrollTop;
    canvas.hidden = !this.events.length;
    if (canvas.hidden) return this.rows.replaceChildren(element("div", "empty", "No event matches the filters."));
    const height = Math.max(0, Math.min(this.height, this.sheet.offsetHeight - top));
    new LanePainter(this, canvas, top, height).paint();
    const right = this.scroller.scrollLeft + this.scroller.clientWidth;
    this.textLeft = Math.min(this.lanesEnd, right - this.textWidth);
    this.rows.style.width = `${right}px`;
    canvas.style.clipPath = `inset(0 ${this.lanesEnd - this.textLeft}px 0 0)`;
    const rows = this.labelledRows(top, top + height);
    const isInSight = ({from, to}) => this.placeY(to) > top && this.placeY(from) < top + height;
    const bands = this.pauses.filter(isInSight).map(pause => this.band(pause, rows)).filter(band => band.bottom - band.top >= LABEL_HEIGHT);
    this.rows.replaceChildren(...rows.map(row => this.rowElement(row, right - this.textLeft)), ...bands.map(band => this.pauseElement(band)));
  }

  get rowHeight() {
    return this.byOrder ? Math.max(LABEL_HEIGHT, Math.min(Math.floor(this.zoom), ROW_HEIGHT)) : LABEL_HEIGHT;
  }

  rowTop(row) {
    return Math.round(this.rowY(row)) - Math.floor(this.rowHeight / 2);
  }

  /** The part of a pause that these labelled rows leave free. */
  band(pause, rows) {
    const before = rows.findLast(row => this.places[row] < pause.from), after = rows.find(row => this.places[row] > pause.to);
    const top = Math.max(Math.round(this.placeY(pause.from)), before === undefined ? 0 : this.rowTop(before) + this.rowHeight);
    return {...pause, top, bottom: Math.min(Math.round(this.placeY(pause.to)), after === undefined ? Infinity : this.rowTop(after))};
  }

  pauseElement({top, bottom, seconds, isWait}) {
    const made = element("div", isWait ? "pause wait" : "pause", `${formatSeconds(seconds)} later`);
    Object.assign(made.style, {top: `${top}px`, height: `${bottom - top}px`, paddingLeft: `${this.textLeft + 14}px`});
    return made;
  }

  /** The rows in sight whose labels do not overlap. The selection comes first, then violations, what leads to them, and faults. */
  labelledRows(top, bottom) {
    const from = this.rowAt(top - ROW_HEIGHT), to = this.rowAt(bottom + ROW_HEIGHT), chosen = [], taken = new Uint8Array(bottom - top + 6 * ROW_HEIGHT);
    const take = row => {
      const y = Math.round(this.rowY(row)) - Math.round(top) + 3 * ROW_HEIGHT;
      if (taken[y]) return;
      taken.fill(1, y - LABEL_HEIGHT + 1, y + LABEL_HEIGHT);
      chosen.push(row);
    };
    if (from <= this.row && this.row < to) take(this.row);
    for (const isNext of [({note}) => note.tone === "violation", ({lead}) => lead, ({note}) => note.tone === "fault", () => true]) {
      for (let row = from; row < to; row++) if (isNext(this.events[row])) take(row);
    }
    return chosen.sort((a, b) => a - b);
  }

  /** `width` is what the row has for its text. */
  rowElement(row, width) {
    const {t, note, node, request, twin, lead} = this.events[row];
    const time = element("time", "", this.timeWidth ? this.run.clockAt(t)?.slice(11) ?? t.toFixed(t < 1000 ? 4 : 1) : "");
    Object.assign(time.style, {width: `${this.timeWidth}px`, marginRight: `${this.textLeft - this.timeWidth}px`});
    const tag = request !== ALL && this.requests.length !== 1 ? [element("span", "tag", this.run.requests[request].name)] : [];
    const only = element("span", "only", this.isComparing && !twin ? "+" : "");
    const who = node.name.length <= NAME_LENGTH_MAX ? [element("b", "who", node.name)] : [];
    if (lead && width >= TAGGED_WIDTH) tag.push(element("span", "part", lead));
    // A violation's evidence does not fit in a row. The headline or the detail pane has it.
    const label = note.invariant ? `${note.invariant} violated` : note.label;
    const made = element("div", `row ${note.tone}${lead ? " lead" : ""}`, time, only, ...who, ...tag, element("span", "label", label));
    Object.assign(made, {title: `${node.name}: ${note.label}${lead ? ` (${lead})` : ""}`, role: "option", ariaSelected: String(row === this.row)});
    Object.assign(made.style, {top: `${this.rowTop(row)}px`, height: `${this.rowHeight}px`});
    made.dataset.row = row;
    return made;
  }
}
