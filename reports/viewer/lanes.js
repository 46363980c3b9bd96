// Paints the visible part of a pane's lanes on its canvas: faults, states, page ownership, arrows and event marks.

const POLL_WIDTH = 13, LEASE_WIDTH = 5, HOLD_WIDTH = 2;
const ARROWS_PER_PIXEL = 8; // an overview draws a sample of the arrows that arrived, and all others
const BARS_WIDTH = POLL_WIDTH + LEASE_WIDTH + HOLD_WIDTH + 4;

class LanePainter {
  /** `top` and `height` are the part of the pane's sheet to paint, in CSS pixels. */
  constructor(pane, canvas, top, height) {
    Object.assign(this, {pane, run: pane.run, top, bottom: top + height});
    const width = pane.lanes.length * pane.laneWidth, scale = devicePixelRatio;
    Object.assign(canvas, {width: width * scale, height: height * scale});
    Object.assign(canvas.style, {top: `${top}px`, left: `${pane.timeWidth}px`, width: `${width}px`, height: `${height}px`});
    this.pen = canvas.getContext("2d");
    this.pen.scale(scale, scale);
    const style = getComputedStyle(canvas), names = ["paper", "ink", "quiet", "rule", "accent", "alarm", "fault", "fault-band", "http"];
    this.colour = Object.fromEntries(names.map(name => [name, style.getPropertyValue(`--${name}`)]));
    this.columns = new Map(pane.lanes.map((lane, column) => [lane, column]));
    this.lastMarkY = this.run.lanes.map(() => ({}));
  }

  paint() {
    this.lifelines();
    this.pane.barRequests().forEach((request, slot) => this.bars(request, slot));
    const {links, zoom} = this.pane, stride = Math.ceil(1 / zoom / ARROWS_PER_PIXEL);
    links.forEach((link, nth) => (nth % stride === 0 || link.outcome !== "arrived") && this.arrow(link));
    const {events} = this.pane;
    for (let row = this.pane.rowAt(this.top - 10); row < events.length && this.pane.rowY(row) < this.bottom + 10; row++) {
      for (const lane of events[row].node.lanes) this.mark(events[row], lane, this.pane.rowY(row) - this.top);
    }
  }

  /** Where a lane's line is. The first request's bars stand right of it, a related request's left of it. */
  x(lane) {
    const {laneWidth} = this.pane, isCentred = this.pane.requests.length > 1 || !this.pane.hasBars(lane);
    return Math.round((this.columns.get(lane) + 0.5) * laneWidth - (isCentred ? 0 : BARS_WIDTH / 2)) + 0.5;
  }

  /** The visible part of something that lasts, as [y, height] on the canvas, or null. */
  extent({begin, end}, least = 2) {
    const {pane} = this, from = pane.placeY(pane.placeOf(begin)), to = Math.max(pane.placeY(pane.placeOf(end)), from + least);
    if (to < this.top || from > this.bottom) return null;
    const y = Math.max(from - this.top, -2);
    return [y, Math.min(to, this.bottom + 2) - this.top - y];
  }

  lifelines() {
    const {pen, colour, pane} = this;
    pen.fillStyle = colour.rule;
    for (const lane of pane.lanes) pen.fillRect(this.x(lane) - 1, 0, 2, this.bottom - this.top);
    for (const down of this.run.downtimes) {
      const extent = this.columns.has(down.lane) && this.extent(down);
      if (extent) pen.clearRect(this.x(down.lane) - 2, extent[0], 4, extent[1]);
    }
    pen.fillStyle = colour["fault-band"];
    for (const fault of this.run.faults) {
      const extent = this.extent(fault, 10);
      for (const lane of extent ? fault.lanes.filter(lane => this.columns.has(lane)) : []) {
        pen.fillRect(this.columns.get(lane) * pane.laneWidth + 1, extent[0], pane.laneWidth - 2, extent[1]);
      }
    }
  }

  bars(request, slot) {
    const {pen, colour} = this;
    const left = (lane, offset, width) => this.x(lane) + (slot ? -5.5 - offset - width : 5.5 + offset);
    for (const span of this.run.spansOf.get(request) ?? []) {
      const extent = this.columns.has(span.lane) && this.extent(span);
      if (!extent) continue;
      const look = this.pane.looks.get(`${span.machine} ${span.state}`), isPoll = span.machine === "poll";
      const width = isPoll ? POLL_WIDTH : LEASE_WIDTH, x = left(span.lane, isPoll ? 0 : POLL_WIDTH + 1, width);
      const isOver = span.state === "Retired" || span.state === "Released";
      Object.assign(pen, {fillStyle: look.fill, strokeStyle: colour.quiet, lineWidth: 0.5, globalAlpha: isOver ? 0.3 : 1});
      pen.fillRect(x, extent[0], width, extent[1]);
      pen.strokeRect(x, extent[0], width, extent[1]);
      pen.globalAlpha = 1;
      const seconds = this.run.events[span.end].t - this.run.events[span.begin].t;
      const timed = seconds >= PAUSE_S && !isOver ? [`${span.state} for ${formatSeconds(seconds)}`] : [];
      if (isPoll) this.nameBar([...timed, span.state, look.short], isOver ? colour.ink : look.text, x, ...extent);
    }
    pen.fillStyle = colour.ink;
    for (const hold of this.run.holdsOf.get(request) ?? []) {
      const extent = this.columns.has(hold.lane) && this.extent(hold);
      if (extent) pen.fillRect(left(hold.lane, POLL_WIDTH + LEASE_WIDTH + 2, HOLD_WIDTH), extent[0], HOLD_WIDTH, extent[1]);
    }
  }

  /** Writes the first of the names that fits down a bar, so that no state depends on its colour. */
  nameBar(names, ink, x, y, height) {
    const {pen} = this;
    pen.font = "10px system-ui, sans-serif";
    const name = names.find(each => pen.measureText(each).width + 1 <= height);
    if (!name) return;
    pen.save();
    pen.translate(x + 3, y + Math.min(6, (height - pen.measureText(name).width) / 2));
    pen.rotate(Math.PI / 2);
    pen.fillStyle = ink;
    pen.fillText(name, 0, 0);
    pen.restore();
  }

  arrow(link) {
    const {pen, colour, pane} = this, isPending = link.outcome === "pending";
    const y0 = pane.placeY(link.from) - this.top, y1 = isPending ? y0 + 12 : pane.placeY(link.to) - this.top;
    if (y1 < -10 || y0 > this.bottom - this.top + 10) return;
    const x0 = this.x(link.source), x1 = this.x(link.target), isWrite = link.kind === "write";
    const isSelected = pane.selected.index === link.begin || (!isPending && pane.selected.index === link.end);
    pen.strokeStyle = pen.fillStyle = {message: colour.ink, request: colour.http, write: colour.accent}[link.kind];
    pen.lineWidth = (isWrite ? 3.5 : 1) + (isSelected ? 1.2 : 0);
    pen.globalAlpha = isSelected ? 1 : pane.zoom < 1 ? 0.1 : pane.zoom < 4 ? 0.3 : isWrite ? 0.6 : 0.8;
    pen.setLineDash(link.kind === "request" ? [4, 3] : []);
    const stopsShort = isPending || link.outcome === "lost";
    const turn = [stopsShort ? x0 + (x1 - x0) * 0.8 : x1, link.kind === "request" ? (y0 + y1) / 2 : y1];
    const points = [[x0, y0], turn, ...(link.kind === "request" && !isPending ? [[x0, y1]] : [])];
    pen.beginPath();
    points.forEach(point => pen.lineTo(...point));
    pen.stroke();
    pen.setLineDash([]);
    if (link.outcome === "arrived" && pane.zoom >= 4) this.arrowhead(...points.slice(-2), isWrite ? 10 : 7);
    pen.globalAlpha = 1;
    if (link.outcome === "lost" || link.outcome === "failed") this.cross(...turn, colour.alarm);
  }

  arrowhead([x0, y0], [x1, y1], size) {
    const {pen} = this;
    pen.save();
    pen.translate(x1, y1);
    pen.rotate(Math.atan2(y1 - y0, x1 - x0));
    pen.beginPath();
    [[-2, 0], [-2 - size, size * 0.45], [-2 - size, -size * 0.45]].forEach(point => pen.lineTo(...point));
    pen.fill();
    pen.restore();
  }

  cross(x, y, ink) {
    const {pen} = this;
    Object.assign(pen, {strokeStyle: ink, lineWidth: 2});
    pen.beginPath();
    for (const side of [-4, 4]) {
      pen.moveTo(x - 4, y - side);
      pen.lineTo(x + 4, y + side);
    }
    pen.stroke();
  }

  mark({note}, lane, y) {
    if (!this.columns.has(lane) || y - this.lastMarkY[lane][note.tone] < 3) return; // it would cover its like
    this.lastMarkY[lane][note.tone] = y;
    const {pen, colour} = this, x = this.x(lane);
    if (note.type === "NodeStopped") return this.cross(x, y, colour.ink);
    pen.fillStyle = {violation: colour.alarm, trouble: colour.alarm, fault: colour.fault, step: colour.ink}[note.tone] ?? colour.quiet;
    pen.beginPath();
    if (note.tone === "violation") {
      [[0, -7], [7, 0], [0, 7], [-7, 0]].forEach(([dx, dy]) => pen.lineTo(x + dx, y + dy));
    } else if (note.tone === "trouble" || note.tone === "fault") {
      pen.rect(x - 3.5, y - 3.5, 7, 7);
    } else {
      pen.arc(x, y, Math.min(note.tone === "step" ? 3.5 : 2.5, 1 + this.pane.zoom / 4), 0, 2 * Math.PI);
    }
    pen.fill();
  }
}
