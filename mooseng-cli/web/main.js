// Polls `api/view` while the page is visible, and keeps the panels current.

/** @import { Chart } from "./chart.js" */
/** @import { Child } from "./dom.js" */
/** @import { Point, Reply } from "./view.js" */
import { draw, linear, logarithmic } from "./chart.js";
import { byId, update } from "./dom.js";
import { bytesPerSecond, clock, latency, perSecond } from "./format.js";
import * as nodes from "./nodes.js";
import * as overview from "./overview.js";

const STARTING_MS = 300;
const RETRY_MS = 2000;
const TIMEOUT_MS = 10_000;
const KINDS = /** @type {const} */ (["metadata", "read", "write", "sync"]);

const element = (/** @type {string} */ id) => byId(id, HTMLElement);
const input = (/** @type {string} */ id) => byId(id, HTMLInputElement);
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
/** @type {{ chart: string, x: number } | null} */
let pointer = null;
let timer = 0;
let request = new AbortController();

/**
 * Fills a panel, or hides it.
 * @param {string} id
 * @param {Child[] | false | null} children
 */
function show(id, children) {
  element(id).hidden = !children;
  update(element(id), children || []);
}

function drawCharts() {
  for (const [id, chart] of Object.entries(CHARTS)) {
    draw(element(id), chart, points, pointer?.chart === id ? pointer.x : null);
  }
}

function drawPanels() {
  element("cluster").hidden = !view?.cluster;
  if (!view?.cluster) return;
  show("identity", [`cluster ${view.cluster.id}, TLS ${view.cluster.tls}`]);
  show("summary", overview.summary(view, view.cluster));
  show("files", view.files_at_risk.length > 0 && overview.files(view.files_at_risk));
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
  element("login").hidden = true;
  element("cluster").classList.remove("stale");
  show("updated", [`read-only · updated ${clock(Date.now())}`]);
  show("health", overview.health(reply));
  drawPanels();
}

/** @param {unknown} error */
function disconnect(error) {
  const reason = error instanceof Error ? error.message : String(error);
  const advice = `The web server does not reply (${reason}). Check that mooseng web or mooseng up is running.`;
  document.title = "Disconnected · MooseNG";
  element("cluster").classList.add("stale");
  show("health", [overview.banner(["Disconnected", "error"], advice)]);
}

/** @param {boolean} wasRefused */
function askForToken(wasRefused) {
  view = null;
  sessionStorage.removeItem("token");
  document.title = "MooseNG";
  drawPanels();
  show("health", null);
  element("login").hidden = false;
  element("refused").hidden = !wasRefused;
  input("token").focus();
}

/** Fetches the view, and schedules the next fetch. A call replaces any that is in progress. */
async function poll() {
  clearTimeout(timer);
  request.abort();
  if (document.hidden) return;
  const own = (request = new AbortController());
  const token = sessionStorage.getItem("token");
  let pause = RETRY_MS;
  try {
    const response = await fetch(`api/view?after=${points.at(-1)?.unix_ms ?? 0}`, {
      headers: token ? { authorization: `Bearer ${encodeURIComponent(token)}` } : {},
      signal: AbortSignal.any([own.signal, AbortSignal.timeout(TIMEOUT_MS)]),
    });
    if (response.status === 401) return askForToken(token !== null);
    if (!response.ok) throw new Error(`status ${response.status}`);
    const reply = /** @type {Reply} */ (await response.json());
    accept(reply);
    pause = reply.state === "starting" ? STARTING_MS : reply.interval_ms;
  } catch (error) {
    if (own.signal.aborted) return;
    disconnect(error);
  }
  timer = setTimeout(poll, pause);
}

/** Takes the token from the fragment, which browsers do not send, and removes it from the address bar. */
function start() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) {
    sessionStorage.setItem("token", token);
    history.replaceState(null, "", location.pathname);
  }
  void poll();
}

element("login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", input("token").value.trim());
  input("token").value = "";
  void poll();
});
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
