// The tabs about what is stored: directories, quotas, classes and snapshots.

/** @import { Context } from "./tabs.js" */
/** @import { Class, Directories, Placed, Quota, Snapshots, Totals } from "./view.js" */
import { html, text } from "./dom.js";
import { bytes, count, date, duration, period, plural } from "./format.js";
import { card, listing, note, numbers, pill, title } from "./widgets.js";

/**
 * The address of a directory's sizes.
 * @param {string} path
 * @param {string} [cookie]
 */
export function address(path, cookie) {
  return `#${new URLSearchParams({ tab: "directories", path, ...(cookie ? { cookie } : {}) })}`;
}

/** @param {string} path */
export function directoryLink(path, label = path) {
  return html("a", { href: address(path) }, text(label));
}

/** @param {Pick<Placed, "path" | "has_moved">} it */
function place(it) {
  return it.has_moved ? html("span", {}, text(it.path), " ", pill("moved or deleted", "neutral")) : directoryLink(it.path);
}

/**
 * @param {number} part
 * @param {number} whole
 * @param {string} tone
 */
function share(part, whole, tone = "metadata") {
  const percent = whole > 0 ? Math.floor((100 * part) / whole) : part > 0 ? 100 : 0;
  return html("span", {}, html("progress", { class: tone, max: 100, value: percent, "aria-label": "share" }), `${percent}%`);
}

/** @param {string} path */
function breadcrumbs(path) {
  const names = path.split("/").filter((name) => name !== "");
  const links = names.flatMap((name, index) => [" / ", directoryLink(`/${names.slice(0, index + 1).join("/")}`, name)]);
  return html("h2", { class: "path" }, directoryLink("/", "root"), ...links);
}

/**
 * Entries arrive with the largest first.
 * @param {Directories} content
 * @param {Context} context
 */
export function directories({ directory, entries, entries_read, next_cookie }, { filter, fields }) {
  const rest = (/** @type {Exclude<keyof Totals, "path">} */ key) =>
    Math.max(0, entries.reduce((left, it) => left - it[key], directory[key]));
  const whole = `${bytes(directory.stored_bytes)} stored for ${bytes(directory.length_bytes)} in ${plural(directory.files, "file")}`;
  const isFirst = !fields.has("cookie");
  const parts =
    (next_cookie !== null || !isFirst) &&
    html(
      "p",
      { class: "note", id: "parts" },
      `This directory is large, so only the ${count(entries_read)} entries of this part are compared. `,
      !isFirst && html("a", { href: address(directory.path) }, "First part"),
      " ",
      next_cookie !== null && html("a", { href: address(directory.path, next_cookie) }, "Next part"),
    );
  const rows = listing(entries, filter, {
    empty: "No subdirectory or file is listed.",
    columns: [{ head: "Name" }, { head: "Share" }, ...numbers("Stored", "Length", "Allocated", "Files", "Directories")],
    words: (it) => [it.name],
    cells: (it) => [
      it.is_directory ? html("span", {}, directoryLink(it.path, it.name), "/") : text(it.name),
      share(it.stored_bytes, directory.stored_bytes),
      ...[it.stored_bytes, it.length_bytes, it.allocated_bytes].map(bytes),
      ...[it.files, it.directories].map((value) => it.is_directory && count(value)),
    ],
  });
  const others = rest("files") > 0 && note(`Not listed: ${bytes(rest("stored_bytes"))} stored for ${plural(rest("files"), "other file")}.`);
  return [card(html("div", { class: "title" }, breadcrumbs(directory.path), html("span", {}, whole)), parts, ...rows, others)];
}

/** @param {Quota} it */
function quotaShare(it) {
  const of = (/** @type {number} */ used, /** @type {(number | null)[]} */ limits) =>
    limits.map((limit) => (limit === null ? 0 : limit === 0 ? 1 : used / limit));
  const most = Math.max(...of(it.used_bytes, [it.soft_bytes, it.hard_bytes]), ...of(it.used_inodes, [it.soft_inodes, it.hard_inodes]));
  return share(most, 1, it.state === "ok" ? "metadata" : it.state === "full" ? "error" : "warning");
}

/**
 * Quotas arrive with the fullest first.
 * @param {{ quotas: Quota[] }} content
 * @param {Context} context
 */
export function quotas(content, { filter, view }) {
  const rows = listing(content.quotas, filter, {
    empty: "No quota is listed. To create one: mooseng quota set DIR --bytes SIZE",
    columns: [
      { head: "Quota" },
      { head: "Cell", number: true, hidden: view.cells.length === 0 },
      { head: "State" },
      { head: "Used" },
      ...numbers("Bytes", "Soft", "Hard", "Inodes", "Soft", "Hard"),
      { head: "Counts" },
    ],
    words: (it) => [it.path ?? `${it.kind} ${it.id}`, it.state],
    cells: (it) => [
      it.path === null ? `${it.kind} ${it.id}` : place({ ...it, path: it.path }),
      String(it.cell),
      html("span", {}, pill(it.state), it.state === "grace" && ` ${duration(it.grace_left_s ?? 0)} left`),
      quotaShare(it),
      ...[it.used_bytes, it.soft_bytes, it.hard_bytes].map(bytes),
      ...[it.used_inodes, it.soft_inodes, it.hard_inodes].map(count),
      it.counts,
    ],
  });
  return [card(title("Quotas"), ...rows)];
}

/**
 * As in the findings, a goal that no object has is not a problem.
 * @param {Class} storageClass
 */
function fulfilment({ states, objects }) {
  if (states.every((state) => state.fulfilled)) return pill("fulfilled", "ok");
  return objects === 0 ? pill("unused, cannot be fulfilled", "neutral") : pill("not fulfilled", "error");
}

/**
 * @param {{ classes: Class[] }} content
 * @param {Context} context
 */
export function classes(content, { filter }) {
  const warnings = (/** @type {Class} */ it) => it.states.flatMap(({ state, warnings }) => warnings.map((what) => note(`${state}: ${what}`)));
  const rows = listing(content.classes, filter, {
    empty: "No class is listed.",
    columns: [
      { head: "Class" },
      ...["Keep", "Create", "Archive", "Trash"].map((head) => ({ head })),
      ...numbers("Trash retention", "Objects", "Failures tolerated"),
      { head: "Goals", wrap: true },
    ],
    words: (it) => [it.name, it.description, it.keep],
    cells: (it) => [
      html("div", {}, text(it.name), it.description && note(it.description)),
      ...[it.keep, it.create, it.archive, it.trash].map((goal) => text(goal ?? count(null))),
      it.trash_retention_s > 0 ? period(it.trash_retention_s) : "off",
      count(it.objects),
      count(it.states.length > 0 ? Math.min(...it.states.map((state) => state.losses_survived)) : null),
      html("div", {}, fulfilment(it), ...warnings(it)),
    ],
  });
  return [card(title("Storage classes"), ...rows)];
}

/**
 * Snapshots arrive with the newest first.
 * @param {Snapshots} content
 * @param {Context} context
 */
export function snapshots(content, { filter, view }) {
  const where = [{ head: "Directory" }, { head: "Cell", number: true, hidden: view.cells.length === 0 }];
  const schedules = listing(content.schedules, filter, {
    empty: "No schedule is listed. To set one: mooseng snapshot schedule DIR --every daily --daily 7",
    columns: [...where, ...numbers("Every", "Keep last", "Hourly", "Daily", "Weekly", "Monthly")],
    words: (it) => [it.path],
    cells: (it) => [place(it), String(it.cell), period(it.every_s), ...[it.last, it.hourly, it.daily, it.weekly, it.monthly].map(count)],
  });
  const taken = listing(content.snapshots, filter, {
    empty: "No snapshot is listed. To take one: mooseng snapshot create DIR",
    columns: [...where, { head: "Name", wrap: true }, { head: "Origin" }, { head: "Created" }, ...numbers("Files", "Length", "Held")],
    words: (it) => [it.path, it.name, it.origin, date(it.created_ns)],
    cells: (it) => [
      place(it),
      String(it.cell),
      text(it.name),
      it.origin,
      date(it.created_ns),
      count(it.files),
      bytes(it.length_bytes),
      bytes(it.held_bytes),
    ],
  });
  return [card(title("Schedules"), ...schedules), card(title("Snapshots"), ...taken)];
}
