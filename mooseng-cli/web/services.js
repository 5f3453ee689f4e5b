// The tabs about how the cluster is run: backups, exports, gateways, events and versions.

/** @import { Context } from "./tabs.js" */
/** @import { Backup, ClusterEvent, Exports, Gateways, Reply, Versions } from "./view.js" */
import { html, text } from "./dom.js";
import { bytes, count, date, duration, period, plural } from "./format.js";
import { banner } from "./overview.js";
import { directoryLink } from "./storage.js";
import { card, listing, matches, note, numbers, pill, title } from "./widgets.js";

/** More names than this are only counted. */
const NAMES_MAX = 12;

/** @param {Reply} view */
export function lastBackup({ backup: it }) {
  if (it === null) return banner(["Last good backup unknown", "neutral"], "No leader has reported it. The chunkservers list these:");
  const schedule = {
    off: "The schedule is off.",
    suspended: "Backups are suspended until the restore is confirmed.",
    running: "A backup is being taken.",
  }[it.state];
  const details = [
    it.problem !== null && html("p", { class: "error" }, text(it.problem)),
    note(`${schedule ?? `One is due every ${period(it.interval_s)}.`} Backups hold the metadata, not the chunks.`),
  ];
  if (it.created_ns === null || it.age_s === null) return banner(["No backup yet", "warning"], "To take one: mooseng backup create", ...details);
  const tone = it.problem === null && it.copies > 0 && ["scheduled", "running"].includes(it.state) ? "ok" : "warning";
  const summary = `${date(it.created_ns)}, on ${plural(it.copies, "chunkserver")}`;
  return banner([`Last good backup ${duration(it.age_s)} ago`, tone], summary, ...details);
}

/**
 * @param {{ backups: Backup[] }} content
 * @param {Context} context
 */
export function backups(content, { filter, view }) {
  const rows = listing(content.backups, filter, {
    empty: "No chunkserver lists a backup.",
    columns: [
      { head: "Created" },
      { head: "Id" },
      { head: "Cells", number: true, hidden: view.cells.length === 0 },
      ...numbers("Size"),
      { head: "Copies", wrap: true },
    ],
    words: (it) => [it.id, date(it.created_ns), ...it.copies],
    cells: (it) => [date(it.created_ns), text(it.id), count(it.cells.length), bytes(it.length_bytes), names(it.copies, filter)],
  });
  const verify = html("span", {}, html("code", {}, "mooseng backup verify"), " reads every copy");
  return [card(title("Backups on the chunkservers", verify), ...rows)];
}

/**
 * @param {Exports} content
 * @param {Context} context
 */
export function exports(content, { filter, view }) {
  const rows = listing(content.exports, filter, {
    empty: "No export is listed. To add one: mooseng export create NAME DIR --output FILE",
    columns: [
      { head: "Name" },
      { head: "Directory", wrap: true },
      { head: "Cell", number: true, hidden: view.cells.length === 0 },
      ...["State", "Access", "Squash"].map((head) => ({ head })),
      { head: "Networks", wrap: true },
    ],
    words: (it) => [it.name, it.path, it.state, ...it.networks],
    cells: (it) => [
      text(it.name),
      it.state === "active" ? directoryLink(it.path) : text(it.path),
      String(it.cell),
      pill(it.state === "displaced" ? "moved or deleted" : it.state),
      it.read_only ? "read-only" : "writable",
      it.squash === "none" ? it.squash : `${it.squash} to ${it.anon_uid}:${it.anon_gid}`,
      it.networks.join(", ") || "any address",
    ],
  });
  const isDisplaced = content.exports.some((it) => it.state === "displaced");
  const key = html("span", {}, "the shared client key, which mounts everything, is ", pill(content.client_key));
  return [card(title("Exports", key), ...rows, isDisplaced && note("To find a directory that has moved: mooseng export list"))];
}

/**
 * @param {Gateways} content
 * @param {Context} context
 */
export function gateways(content, { filter }) {
  const running = listing(content.gateways, filter, {
    empty: "No gateway has reported to the leader. That of a local cluster reports after its first signed request.",
    columns: [{ head: "URL" }],
    words: (url) => [url],
    cells: (url) => [text(url)],
  });
  const keys = listing(content.keys, filter, {
    empty: "No access key is listed. To add one: mooseng s3 key create --export EXPORT --user USER",
    columns: [{ head: "Access key" }, { head: "Export" }, ...numbers("User", "Group", "Created")],
    words: (it) => [it.access_key, it.export, String(it.uid)],
    cells: (it) => [text(it.access_key), text(it.export), String(it.uid), String(it.gid), date(it.created_ns)],
  });
  return [card(title("Running S3 gateways"), ...running), card(title("Access keys"), ...keys)];
}

/**
 * Events arrive with the newest first.
 * @param {{ events: ClusterEvent[] }} content
 * @param {Context} context
 */
export function events(content, { filter, view }) {
  const rows = listing(content.events, filter, {
    empty: "No event is listed.",
    columns: [
      { head: "Time" },
      { head: "Cell", number: true, hidden: view.cells.length === 0 },
      { head: "Kind" },
      { head: "Event", wrap: true },
      { head: "By", wrap: true },
    ],
    words: (it) => [date(it.time_ns), it.kind, it.subject, it.message, it.description, it.actor],
    cells: (it) => [html("time", {}, date(it.time_ns)), String(it.cell), text(it.kind), text(it.description), text(it.actor)],
  });
  return [card(title("Events"), ...rows)];
}

/**
 * The first names. Those that match the filter come first.
 * @param {string[]} all
 * @param {string} filter
 */
function names(all, filter) {
  const isFound = (/** @type {string} */ name) => Number(matches(filter, [name]));
  const sorted = [...all].sort((one, other) => isFound(other) - isFound(one) || one.localeCompare(other, "en", { numeric: true }));
  const shown = sorted.slice(0, NAMES_MAX).flatMap((name, index) => [index > 0 && ", ", text(name)]);
  return html("span", {}, ...shown, all.length > NAMES_MAX && ` and ${count(all.length - NAMES_MAX)} more`);
}

/**
 * @param {Versions} content
 * @param {Context} context
 */
export function versions({ versions: { mixed, running }, format_version }, { filter }) {
  const rows = listing(Object.entries(running), filter, {
    empty: "No master reports versions.",
    columns: [{ head: "Build" }, { head: "Masters", wrap: true }, { head: "Chunkservers", wrap: true }, ...numbers("Mounts")],
    words: ([build, it]) => [build, ...it.masters, ...it.chunkservers],
    cells: ([build, it]) => [text(build), names(it.masters, filter), names(it.chunkservers, filter), count(it.mounts)],
  });
  const state = html("span", {}, mixed && pill("mixed"), ` format version ${format_version} is in use`);
  return [card(title("Versions", state), ...rows)];
}
