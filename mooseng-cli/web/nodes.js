// The tables of chunkservers, masters, cells and clients.

/** @import { Cell, Client, Disk, Master, Server } from "./view.js" */
import { html, text } from "./dom.js";
import { bytes, bytesPerSecond, count, latency, perSecond } from "./format.js";
import { ROWS_MAX, matches, note, omitted, pill, table, title, usage } from "./widgets.js";

/**
 * The states of a disk that deserve a look.
 * @param {Disk} disk
 */
function troubles(disk) {
  return disk.state === "read-write" ? disk.problems : [disk.state, ...disk.problems];
}

/** @param {Disk} disk */
function diskRow(disk) {
  const pills = troubles(disk).flatMap((trouble) => [pill(trouble), " "]);
  const cells = [
    text(disk.path),
    pills.length === 0 ? disk.state : html("span", {}, ...pills),
    null,
    null,
    null,
    usage(disk),
    bytes(disk.free_bytes),
    count(disk.copies),
    bytesPerSecond(disk.read_bytes_per_s),
    bytesPerSecond(disk.written_bytes_per_s),
    disk.latency_us === null ? latency(null) : `mean ${latency(disk.latency_us)}`,
    count(disk.errors),
  ];
  return { kind: "disk", cells };
}

/** @param {Server} server */
function diskErrors(server) {
  const known = server.disks.filter((disk) => disk.errors !== null);
  return known.length === 0 ? null : known.reduce((sum, disk) => sum + (disk.errors ?? 0), 0);
}

/** @param {Server} it */
function serverRow(it) {
  const cells = [
    text(it.name),
    pill(it.state),
    text(it.address),
    text(it.region),
    text(it.labels.join(", ")),
    usage(it),
    bytes(it.free_bytes),
    count(it.copies),
    bytesPerSecond(it.read_bytes_per_s),
    bytesPerSecond(it.written_bytes_per_s),
    latency(it.requests.p99_us),
    count(diskErrors(it)),
  ];
  return { cells };
}

/**
 * Servers arrive with those in trouble first. A disk has its own row if it is not in full service, or has a problem.
 * @param {Server[]} all
 * @param {string} filter
 * @param {boolean} allDisks
 */
export function servers(all, filter, allDisks) {
  if (all.length === 0) return [note("No chunkserver has joined yet.")];
  const found = all.filter((it) => matches(filter, [it.name, it.state, it.address, it.region, ...it.labels]));
  if (found.length === 0) return [note("No chunkserver matches the filter.")];
  const columns = [
    { head: "Name" },
    { head: "State" },
    { head: "Address" },
    { head: "Region", hidden: all.every((it) => it.region === "") },
    { head: "Labels", hidden: all.every((it) => it.labels.length === 0) },
    { head: "Used" },
    ...["Free", "Copies", "Sent", "Received", "Latency p99", "I/O errors"].map((head) => ({ head, number: true })),
  ];
  const disks = (/** @type {Server} */ server) => server.disks.filter((it) => allDisks || troubles(it).length > 0);
  const rows = found.slice(0, ROWS_MAX).flatMap((it) => [serverRow(it), ...disks(it).map(diskRow)]);
  return [table(columns, rows), omitted(found.length)];
}

/** @param {Master[]} all */
export function masters(all) {
  const columns = [
    { head: "Name" },
    { head: "Role" },
    { head: "Address" },
    { head: "Region", hidden: all.every((it) => it.region === "") },
    { head: "Log lag", number: true },
    { head: "Requests", number: true },
  ];
  const rows = all.map((it) => ({
    cells: [text(it.name), pill(it.role), text(it.address), text(it.region), count(it.lag_entries), perSecond(it.requests.per_s)],
  }));
  return [title("Masters"), table(columns, rows)];
}

/** @param {Cell["replication"]} it */
function replication(it) {
  if (it === null) return "";
  const age = it.recovery_point_age_ms === null ? "" : ` ${count(Math.ceil(it.recovery_point_age_ms / 1000))} s behind`;
  const counts = it.shared ? `; conflicts: ${count(it.shared.conflicts)}, tombstones: ${count(it.shared.tombstones)}` : "";
  const state = it.state === "ok" ? "" : ` (${it.state})`;
  const role = `${it.shared ? "shared" : it.primary ? "primary" : "mirror"}${age}${state}${counts}`;
  return it.state === "ok" && !it.shared?.conflicts ? role : pill(role, "warning");
}

/**
 * Cells arrive with those in trouble first.
 * @param {Cell[]} all
 */
export function cells(all) {
  const columns = [
    { head: "Path" },
    { head: "Cell", number: true },
    { head: "State" },
    { head: "Region", hidden: all.every((it) => it.region === "") },
    { head: "Replication", hidden: all.every((it) => it.replication === null) },
    { head: "Leader" },
    ...["Voters up", "Inodes", "Chunks", "Size"].map((head) => ({ head, number: true })),
  ];
  const rows = all.map((it) => ({
    cells: [
      text(it.path),
      String(it.cell),
      pill(it.state),
      text(it.region),
      replication(it.replication),
      text(it.leader ?? ""),
      `${count(it.voters_reachable)} of ${it.voters}`,
      count(it.inodes),
      count(it.chunks),
      bytes(it.file_bytes),
    ],
  }));
  return [title("Cells"), table(columns, rows)];
}

/**
 * The busiest come first.
 * @param {Client[]} all
 * @param {string} filter
 * @param {boolean} hasLeader
 */
export function clients(all, filter, hasLeader) {
  if (all.length === 0) return [note(hasLeader ? "No client is listed." : "Only a leader knows the clients.")];
  const traffic = (/** @type {Client} */ it) => (it.read_bytes_per_s ?? 0) + (it.written_bytes_per_s ?? 0);
  const operations = (/** @type {Client} */ it) => it.operations_per_s ?? 0;
  const limit = (/** @type {Client} */ it) => (it.limit_state === "unlimited" ? "" : (it.limit_state ?? ""));
  const hasLimits = all.some((it) => limit(it) !== "");
  const found = all.filter((it) => matches(filter, [it.name, it.state, it.address, limit(it)]));
  if (found.length === 0) return [note("No client matches the filter.")];
  found.sort((one, other) => operations(other) - operations(one) || traffic(other) - traffic(one));
  const columns = [
    { head: "Name" },
    { head: "State" },
    { head: "Address" },
    ...["Open files", "Operations", "Read", "Write"].map((head) => ({ head, number: true })),
    ...(hasLimits ? [{ head: "Limit" }] : []),
  ];
  const rows = found.slice(0, ROWS_MAX).map((it) => ({
    cells: [
      text(it.name),
      pill(it.state),
      text(it.address),
      count(it.open_files),
      perSecond(it.operations_per_s ?? null),
      bytesPerSecond(it.read_bytes_per_s),
      bytesPerSecond(it.written_bytes_per_s),
      ...(hasLimits ? [text(limit(it))] : []),
    ],
  }));
  return [table(columns, rows), omitted(found.length)];
}
