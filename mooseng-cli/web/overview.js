// The panels about the cluster as a whole: health, summary, chunks and regions.

/** @import { Child } from "./dom.js" */
/** @import { BackupState, Cluster, FileAtRisk, Finding, Regions, Repair, Reply, Tone, View } from "./view.js" */
import { html, text } from "./dom.js";
import { bytes, count, duration, latency, perSecond, plural } from "./format.js";
import { note, pill, table, title, toneOf, usage } from "./widgets.js";

/** @type {Record<View["state"], [string, Tone]>} */
export const STATES = {
  starting: ["Connecting", "neutral"],
  healthy: ["Healthy", "ok"],
  warning: ["Warning", "warning"],
  error: ["Error", "error"],
  "no-leader": ["No leader", "error"],
  unreachable: ["Cluster unreachable", "error"],
};

/**
 * @param {[string, Tone]} state
 * @param {string} summary
 * @param {Child[]} details
 */
export function banner([heading, tone], summary, ...details) {
  const headline = html("div", { class: "headline" }, html("h2", {}, heading), html("p", {}, text(summary)));
  return html("div", { class: `card banner ${tone}` }, headline, ...details);
}

/** @param {Finding} it */
function finding(it) {
  const remedy = html("p", { class: "muted" }, text(it.action), " ", html("code", {}, text(it.command)));
  const words = html("div", {}, html("p", {}, text(it.what)), remedy);
  return html("li", {}, html("div", {}, pill(it.id, it.severity)), words);
}

/** @param {View} view */
export function health(view) {
  const findings = view.findings.length > 0 && html("ul", { class: "findings" }, ...view.findings.map(finding));
  const safety = view.summary !== view.headline && note(`Data: ${view.summary}`);
  return [banner(STATES[view.state], view.headline, safety, findings, ...view.notes.map(note))];
}

/**
 * The state above another tab.
 * @param {View} view
 */
export function briefHealth({ state, headline, findings }) {
  const link = findings.length > 0 && html("a", { href: "#" }, `The overview has ${plural(findings.length, "finding")}.`);
  return [banner(STATES[state], headline, link)];
}

/**
 * @param {string} heading
 * @param {[string, string]} figure a number and its unit
 * @param {Child} detail
 * @param {Tone | ""} tone
 */
function tile(heading, [value, unit], detail, tone = "") {
  const figure = html("p", { class: "muted" }, html("strong", {}, value), ` ${unit}`);
  return html("div", { class: `card tile ${tone}` }, html("h2", {}, heading), figure, html("p", {}, detail));
}

/** @param {BackupState | null} it */
function lastBackup(it) {
  if (it === null) return tile("Last backup", [count(null), ""], "unknown");
  const detail = html("a", { href: "#tab=backups" }, it.state === "off" ? "the schedule is off" : it.state);
  return tile("Last backup", it.age_s === null ? ["none", "yet"] : [duration(it.age_s), "ago"], detail, it.problem ? "warning" : "");
}

/**
 * @param {Reply} view
 * @param {Cluster} cluster
 */
export function summary(view, cluster) {
  const { voters, voters_reachable: reachable, failures_survived: spare } = cluster;
  const up = view.servers.filter((it) => it.state !== "down" && it.state !== "unreachable").length;
  const failed = view.servers.reduce((sum, it) => sum + (it.disks_failed ?? 0), 0);
  const listed = view.servers.reduce((sum, it) => sum + it.disks.length, 0);
  const disks = listed === 0 && up > 0 ? null : listed;
  const counts = view.clients.flatMap((it) => it.open_files ?? []);
  const open = counts.length === 0 && cluster.sessions !== 0 ? null : counts.reduce((sum, it) => sum + it, 0);
  const noSpace = cluster.total_bytes === null ? "unknown" : "no space is online";
  const quorum = spare > 0 ? `${count(spare)} more may fail` : "no more may fail";
  const leads = cluster.leader !== null;
  return [
    tile("Capacity", [bytes(cluster.free_bytes), "free"], usage(cluster) ?? noSpace),
    tile("Files", [bytes(cluster.file_bytes), ""], `${plural(cluster.inodes, "inode")}, ${plural(cluster.chunks, "chunk")}`),
    tile(
      "Chunkservers",
      [count(up), `of ${count(view.servers.length)} up`],
      failed > 0 ? `${plural(failed, "disk")} failed` : `${plural(disks, "disk")} online`,
      up < view.servers.length || failed > 0 ? "warning" : "",
    ),
    tile(
      "Masters",
      [count(reachable), `of ${count(voters)} up`],
      leads ? quorum : `a leader needs ${Math.floor(voters / 2) + 1}`,
      leads ? (reachable < voters ? "warning" : "") : "error",
    ),
    tile("Clients", [count(leads ? cluster.sessions : null), ""], leads ? plural(open, "open file") : "unknown without a leader"),
    lastBackup(view.backup),
  ];
}

/** @param {Repair} repair */
function progress({ pending_chunks, chunks_per_s, eta_s }) {
  if (pending_chunks === 0) return "no repair running";
  const pace = eta_s === null ? "" : `, ${perSecond(chunks_per_s)}, about ${duration(eta_s)} left`;
  return `${plural(pending_chunks, "chunk")} to repair or move${pace}`;
}

/**
 * The chunk matrix: a row for each goal, and a column for each number of live copies.
 * @param {View} view
 */
export function chunks({ chunks: totals, repair }) {
  if (!totals || !repair) return [title("Chunks"), note("Only a leader can count the chunks.")];
  const cells = totals.matrix.filter((it) => it.chunks > 0);
  const heading = title("Chunks", html("span", {}, progress(repair)));
  if (cells.length === 0) return [heading, note("There are no chunks yet.")];
  const ascending = (/** @type {number[]} */ values) => [...new Set(values)].sort((one, other) => one - other);
  const goals = ascending(cells.map((it) => it.wanted));
  const lives = ascending([0, 1, ...goals, ...cells.map((it) => it.live)]);
  const cell = (/** @type {number} */ wanted, /** @type {number} */ live) => {
    const sum = cells.reduce((all, it) => all + (it.wanted === wanted && it.live === live ? it.chunks : 0), 0);
    const tone = live > wanted ? "neutral" : live === wanted ? "ok" : live > 1 ? "warning" : "error";
    return sum > 0 ? pill(count(sum), tone) : html("span", { class: "muted" }, "0");
  };
  const conditions = totals.conditions.map((it) =>
    pill(`${count(it.chunks)} ${it.condition}`, it.chunks > 0 ? toneOf(it.condition) : "neutral"),
  );
  return [
    heading,
    table(
      [{ head: "Copies or shards wanted" }, ...lives.map((live) => ({ head: `${live} live`, number: true }))],
      goals.map((wanted) => ({ cells: [String(wanted), ...lives.map((live) => cell(wanted, live))] })),
    ),
    html("div", { class: "conditions" }, ...conditions),
    !totals.complete && note("The leader has not checked all chunks yet; the counts will change."),
  ];
}

/** @param {FileAtRisk[]} all */
export function files(all) {
  const commands = [...new Set(all.map((it) => `mooseng chunk list --${it.condition}`))];
  return [
    title("Files at risk", html("span", {}, "the first few; all with ", html("code", {}, commands.join(", ")))),
    table([{ head: "File" }, { head: "Worst chunk" }], all.map((it) => ({ cells: [text(it.file), pill(it.condition)] }))),
  ];
}

/** @param {Regions} status */
export function regions(status) {
  const share = (/** @type {number} */ up, /** @type {number} */ all) =>
    all === 0 ? "none" : pill(`${up} of ${all}`, up === all ? "ok" : up > 0 ? "warning" : "error");
  const rows = status.regions.map((it) => {
    const roles = [it.holds_data ? "data" : "vote only"];
    if (it.name === status.leader_region) roles.push("leader");
    if (it.name === status.degraded) roles.push("declared lost");
    return { cells: [text(it.name), roles.join(", "), share(it.voters_reachable, it.voters), share(it.servers_up, it.servers)] };
  });
  const link = (/** @type {string} */ from, /** @type {string} */ to) => {
    const it = status.links.find((other) => other.from === from && other.to === to);
    if (!it) return null;
    return it.state === "up" && it.rtt_us !== null ? latency(it.rtt_us) : pill(it.state);
  };
  const names = status.regions.map((it) => it.name);
  return [
    title("Regions", html("span", {}, pill(status.state))),
    html(
      "div",
      { class: "pair" },
      table([{ head: "Region" }, { head: "Role" }, { head: "Voters up" }, { head: "Chunkservers up" }], rows),
      table(
        [{ head: "Round trip from" }, ...names.map((name) => ({ head: `to ${name}`, number: true }))],
        names.map((from) => ({ cells: [text(from), ...names.map((to) => link(from, to))] })),
      ),
    ),
  ];
}
