// Elements that several panels use.

/** @import { Child } from "./dom.js" */
/** @import { Tone } from "./view.js" */
import { html, text } from "./dom.js";
import { bytes, count } from "./format.js";

/** Longer tables are cut off; the filter finds the rest. */
export const ROWS_MAX = 50;
/** The same for a table that has a tab to itself. */
const TAB_ROWS_MAX = 200;

/** @type {Record<string, Tone>} */
const TONES = {
  up: "ok",
  active: "ok",
  leader: "ok",
  "read-write": "ok",
  protected: "ok",
  ok: "ok",
  scheduled: "ok",
  running: "ok",
  revoked: "neutral",
  full: "error",
  "out-of-inodes": "error",
  "refuses-writes": "error",
  hung: "error",
  gone: "error",
  failing: "error",
  follower: "neutral",
  learner: "neutral",
  removed: "neutral",
  unknown: "neutral",
  overgoal: "neutral",
  misplaced: "neutral",
  down: "error",
  "no-leader": "error",
  unreachable: "error",
  failed: "error",
  missing: "error",
  endangered: "error",
};

/**
 * The colour of a state. One that this page does not know deserves a look.
 * @param {string} state
 * @returns {Tone}
 */
export function toneOf(state) {
  return TONES[state] ?? "warning";
}

/**
 * @param {string} label
 * @param {Tone} tone
 */
export function pill(label, tone = toneOf(label)) {
  return html("span", { class: `pill ${tone}` }, label);
}

/**
 * A bar of the space in use, with its percentage.
 * @param {{ total_bytes: number | null, free_bytes: number | null }} space
 */
export function usage({ total_bytes, free_bytes }) {
  if (!total_bytes || free_bytes === null) return null;
  const percent = Math.max(0, Math.round(100 * (1 - free_bytes / total_bytes)));
  const tone = percent >= 95 ? "error" : percent >= 85 ? "warning" : "metadata";
  const bar = html("progress", { class: tone, max: 100, value: percent, "aria-label": "space in use" });
  return html("span", {}, bar, `${percent}% of ${bytes(total_bytes)}`);
}

/**
 * @param {string} heading
 * @param {Child} [aside]
 */
export function title(heading, aside = null) {
  return html("div", { class: "title" }, html("h2", {}, heading), aside);
}

/** @param {string} words */
export function note(words) {
  return html("p", { class: "note" }, text(words));
}

/**
 * @param {string} filter
 * @param {string[]} fields
 */
export function matches(filter, fields) {
  return fields.some((field) => field.toLowerCase().includes(filter.trim().toLowerCase()));
}

/** @param {Child[]} children */
export function card(...children) {
  return html("section", { class: "card" }, ...children);
}

/** @param {string[]} heads */
export function numbers(...heads) {
  return heads.map((head) => ({ head, number: true }));
}

/**
 * Says how many rows a table leaves out.
 * @param {number} rows
 */
export function omitted(rows, shown = ROWS_MAX) {
  return rows > shown && note(`${count(rows - shown)} more are not shown. Use the filter to find one.`);
}

/**
 * @typedef {{ head: string, number?: boolean, wrap?: boolean, hidden?: boolean }} Column
 * @param {Column[]} columns
 * @param {{ cells: Child[], kind?: string }[]} rows
 */
export function table(columns, rows) {
  const style = (/** @type {Column} */ it) => (it.number ? "number" : it.wrap ? "wrap" : "");
  const line = (/** @type {string} */ tag, /** @type {Child[]} */ cells) =>
    columns.map((column, index) => !column.hidden && html(tag, style(column) ? { class: style(column) } : {}, cells[index] ?? null));
  const head = html("thead", {}, html("tr", {}, ...line("th", columns.map((column) => column.head))));
  const body = rows.map(({ cells, kind }) => html("tr", kind ? { class: kind } : {}, ...line("td", cells)));
  return html("div", { class: "scroll" }, html("table", {}, head, html("tbody", {}, ...body)));
}

/**
 * The table of a tab: the first rows that match the filter.
 * @template Row
 * @param {Row[]} all
 * @param {string} filter
 * @param {{ empty: string, columns: Column[], words: (row: Row) => string[], cells: (row: Row) => Child[] }} layout
 */
export function listing(all, filter, { empty, columns, words, cells }) {
  if (all.length === 0) return [note(empty)];
  const found = all.filter((it) => matches(filter, words(it)));
  if (found.length === 0) return [note("Nothing matches the filter.")];
  const rows = found.slice(0, TAB_ROWS_MAX).map((it) => ({ cells: cells(it) }));
  return [table(columns, rows), omitted(found.length, TAB_ROWS_MAX)];
}
