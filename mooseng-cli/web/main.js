// Polls `api/view` while the page is visible, and keeps the panels current.

/** @import { Chart } from "./chart.js" */
/** @import { Peaks, Point, Reply } from "./view.js" */
import { draw, linear, logarithmic } from "./chart.js";
import { byId, element, input, show } from "./dom.js";
import { bytesPerSecond, clock, latency, perSecond, period } from "./format.js";
import * as nodes from "./nodes.js";
import * as overview from "./overview.js";
import * as tabs from "./tabs.js";
import * as token from "./token.js";

const STARTING_MS = 300;
const RETRY_MS = 2000;
/** The peaks have no finer steps. */
const PEAKS_MS = 10_000;
const KINDS = /** @type {const} */ (["metadata", "read", "write", "sync"]);

const rangeSeconds = () => Number(byId("range", HTMLSelectElement).value);
const percentile = () => (byId("percentile", HTMLSelectElement).value === "p50_us" ? "p50_us" : "p99_us");

/** @type {Record<string, Chart>} */
const CHARTS = {
  throughput: {
    series: [
      { name: "read", value: (point) => point.read_bytes_per_s },
      { name: "write", value: (point) => point.written_bytes_per_s },
    ],
    format: bytesPerSecond,
    axis: linear(1024, 4 << 20),
    filled: true,
  },
  latency: {
    series: KINDS.map((name) => ({ name, value: (point) => point[name][percentile()] })),
    format: latency,
    axis: logarithmic,
    filled: false,
  },
  requests: {
    series: KINDS.map((name) => ({ name, value: (point) => point[name].per_s })),
    format: perSecond,
    axis: linear(1000, 20),
    filled: false,
  },
};

/** @type {Reply | null} */
let view = null;
/** @type {Point[]} */
let points = [];
/** @type {{ seconds: number, at: number, reply: Peaks } | null} */
let range = null;
/** @type {{ chart: string, x: number } | null} */
let pointer = null;
let timer = 0;
let request = new AbortController();

function drawCharts() {
  const peaks = range?.reply ?? null;
  show("step", peaks && [`each point is the peak of ${period(peaks.step_ms / 1000)}`]);
  for (const [id, chart] of Object.entries(CHARTS)) {
    draw(element(id), chart, peaks?.peaks ?? points, pointer?.chart === id ? pointer.x : null, peaks);
  }
}

function drawPanels() {
  const isOverview = tabs.isOverview();
  tabs.draw(view);
  element("withheld").hidden = !(view?.paths_withheld && isOverview);
  element("cluster").hidden = !(view?.cluster && isOverview);
  if (!view?.cluster) return;
  show("identity", [`cluster ${view.cluster.id}, TLS ${view.cluster.tls}`]);
  if (!isOverview) return;
  show("summary", overview.summary(view, view.cluster));
  show("files", view.files_at_risk.length > 0 && !view.paths_withheld && overview.files(view.files_at_risk));
  show("servers", nodes.servers(view.servers, input("server-filter").value, input("all-disks").checked));
  show("chunks", overview.chunks(view));
  show("masters", nodes.masters(view.masters));
  show("cells", view.cells.length > 0 && nodes.cells(view.cells));
  show("regions", view.regions && overview.regions(view.regions));
  show("clients", nodes.clients(view.clients, input("client-filter").value, view.cluster.leader !== null));
  drawCharts();
}

/** @param {Reply} reply */
function accept(reply) {
  view = reply;
  const oldest = (reply.history.at(-1)?.unix_ms ?? 0) - reply.history_points_max * reply.interval_ms;
  points = [...points, ...reply.history].filter((point) => point.unix_ms > oldest);
  document.title = `${overview.STATES[reply.state][0]} · MooseNG`;
  for (const id of ["cluster", "tab"]) element(id).classList.remove("stale");
  show("updated", [`read-only · updated ${clock(Date.now())}`]);
  show("health", tabs.isOverview() ? overview.health(reply) : overview.briefHealth(reply));
  token.ask(reply.paths_withheld && tabs.needsToken() ? "This tab needs the token" : null);
  drawPanels();
}

/** @param {unknown} error */
function disconnect(error) {
  const reason = error instanceof Error ? error.message : String(error);
  const advice = `The web server does not reply (${reason}). Check that the command that printed this address is running.`;
  document.title = "Disconnected · MooseNG";
  for (const id of ["cluster", "tab"]) element(id).classList.add("stale");
  show("health", [overview.banner(["Disconnected", "error"], advice)]);
}

function askForToken() {
  view = null;
  document.title = "MooseNG";
  drawPanels();
  show("health", null);
  token.ask("This page needs a token");
}

/** @param {AbortSignal} signal */
async function fetchPeaks(signal) {
  const seconds = rangeSeconds();
  if (seconds === 0) {
    range = null;
  } else if (range?.seconds !== seconds || performance.now() - range.at >= PEAKS_MS) {
    const response = await token.get(`api/peaks?range_s=${seconds}`, signal);
    if (response.ok) range = { seconds, at: performance.now(), reply: /** @type {Peaks} */ (await response.json()) };
  }
}

/** Fetches the view, and schedules the next fetch. A call replaces any that is in progress. */
async function poll() {
  clearTimeout(timer);
  request.abort();
  if (document.hidden) return;
  const own = (request = new AbortController());
  let pause = RETRY_MS;
  try {
    const response = await token.get(`api/view?after=${points.at(-1)?.unix_ms ?? 0}`, own.signal);
    if (response.status === 401) return askForToken();
    if (!response.ok) throw new Error(`status ${response.status}`);
    const reply = /** @type {Reply} */ (await response.json());
    if (tabs.isOverview()) await fetchPeaks(own.signal);
    accept(reply);
    const isPending = await tabs.refresh(reply, own.signal);
    pause = reply.state === "starting" || isPending ? STARTING_MS : reply.interval_ms;
  } catch (error) {
    if (own.signal.aborted) return;
    disconnect(error);
  }
  if (!own.signal.aborted) timer = setTimeout(poll, pause);
}

function start() {
  token.takeFromLink();
  tabs.select();
  drawPanels();
  void poll();
}

element("login").addEventListener("submit", (event) => {
  event.preventDefault();
  token.takeFromForm();
  void poll();
});
element("range").addEventListener("change", poll);
element("tab-filter").addEventListener("input", drawPanels);
for (const chart of Object.keys(CHARTS)) {
  element(chart).addEventListener("pointermove", (event) => {
    pointer = { chart, x: event.clientX - element(chart).getBoundingClientRect().left };
    drawCharts();
  });
  element(chart).addEventListener("pointerleave", () => {
    pointer = null;
    drawCharts();
  });
}
element("cluster").addEventListener("input", drawPanels);
document.addEventListener("visibilitychange", poll);
addEventListener("resize", drawCharts);
addEventListener("hashchange", start);
start();
