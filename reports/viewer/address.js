// Writes the view into the page's address, and reads it back.

const SWITCHES = {routine: "routine", compare: "compare", overview: "show-overview"}; // a key of the address, and its checkbox

/** The address of what a viewer shows, or undefined if no event is selected. */
function addressOf(viewer) {
  const {active, filters} = viewer;
  if (!active.selected) return undefined;
  const keys = new URLSearchParams({run: viewer.panes.indexOf(active) + 1, event: active.selected.index + 1});
  if (filters.node !== null) keys.set("node", filters.node); else keys.set("request", filters.request ?? "");
  for (const name of filters.hiddenLanes) keys.append("hide", name);
  for (const [key, id] of Object.entries(SWITCHES)) keys.set(key, Number(byId(id).checked));
  keys.set("spacing", byId("spacing").value);
  for (const pane of viewer.panes) keys.append("zoom", Number(pane.zoom.toPrecision(7))); // Fit gives each its own
  return `#${keys}`;
}

/** Shows what the address names. Returns false if it names no event of this page. */
function restoreAddress(viewer) {
  const keys = new URLSearchParams(location.hash.slice(1));
  const pane = viewer.panes[keys.get("run") - 1], event = pane?.run.events[keys.get("event") - 1];
  if (!event) return false;
  if (keys.has("node")) viewer.setNode(keys.get("node"));
  else if (keys.has("request")) viewer.setRequest(keys.get("request"));
  else viewer.setSubject(pane.run, event);
  viewer.hideLanes(keys.getAll("hide"));
  for (const [key, id] of Object.entries(SWITCHES)) if (keys.has(key)) byId(id).checked = keys.get(key) === "1";
  if (["order", "time"].includes(keys.get("spacing"))) byId("spacing").value = keys.get("spacing");
  const zooms = keys.getAll("zoom");
  viewer.panes.forEach((each, number) => each.zoom = Number(zooms[number] ?? zooms[0]) || ROW_HEIGHT);
  viewer.active = pane;
  viewer.filter();
  viewer.reveal(pane, event);
  return true;
}
