// The browser's half of the suite `web`: node browser.js CHROMIUM SCREENSHOT_DIRECTORY
//
// Each line of standard input is a JSON array: a step and its arguments. The reply is the line "done STEP". The page
// stays open between steps, so they also show that it follows the cluster without a reload.

import assert from "node:assert/strict";
import { request } from "node:http";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";
import { tabSteps } from "./browser-tabs.js";

const [executablePath, screenshots] = process.argv.slice(2);
const browser = await chromium.launch({
  executablePath,
  chromiumSandbox: process.getuid() !== 0,
  args: ["--disable-gpu", "--disable-quic", "--disable-sync", "--no-proxy-server"],
});
const page = await browser.newPage({ viewport: { width: 1280, height: 800 } });
page.setDefaultTimeout(90_000);

/** Exceptions, policy violations and missing files. A refused token or a stopped server is a step's own doing. */
const problems = [];
page.on("pageerror", (error) => problems.push(error.message));
page.on("console", (message) => {
  if (message.type() === "error" && !message.location().url.includes("/api/")) problems.push(message.text());
});

/** Waits for an element with this text. */
const sees = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
const state = (name) => sees("#health h2", new RegExp(`^${name}$`));
const shoot = (name) => page.screenshot({ path: join(screenshots, `${name}.png`), fullPage: true });

function send(url, options = {}) {
  return new Promise((resolve, reject) => {
    request(url, options, (response) => resolve(response.resume())).on("error", reject).end();
  });
}

async function isText(selector, name) {
  await page.locator(selector).getByText(name, { exact: true }).first().waitFor();
  assert.equal(await page.locator("main img, main script").count(), 0, "a name became markup");
}

const STEPS = {
  ...tabSteps({ page, sees, shoot, isText }),

  async headers(url) {
    const api = `${url}api/view`;
    const policy = (await send(url)).headers["content-security-policy"];
    assert.match(policy, /default-src 'none'/);
    assert.doesNotMatch(policy, /unsafe/);
    for (const target of [url, api]) {
      assert.equal((await send(target, { headers: { host: "example.org" } })).statusCode, 403);
      assert.equal((await send(target, { headers: { host: "localhost:8000" } })).statusCode, 200);
      assert.equal((await send(target, { method: "POST" })).statusCode, 405);
    }
    assert.equal((await send(`${api}?after=soon`)).statusCode, 400);
    assert.equal((await send(`${url}api/peaks?range_s=86401`)).statusCode, 400);
    assert.equal((await send(`${url}api/other`)).statusCode, 404);
    assert.equal((await send(`${url}view.d.ts`)).statusCode, 404);
  },

  async busy(url, server) {
    await page.goto(url);
    await state("Healthy");
    await sees("#summary", /Chunkservers3 of 3 up/);
    await sees("#summary", /Capacity[\d.]+ .iB free/);
    await sees("#masters .pill", "leader");
    await sees("#chunks td .pill.ok", /^[1-9]/);
    await sees("#clients td", /[1-9].* .iB\/s/);
    await isText("#servers", server);
    for (const series of ["read", "write"]) await sees(`#throughput .legend .${series}`, /[1-9].* .iB\/s/);
    await sees("#latency .legend .write", /[1-9].* .?s$/);
    await sees("#requests .legend .metadata", /[1-9]/);
    for (const chart of ["throughput", "latency"]) {
      await page.locator(`#${chart} .write .curve[d*="L"]`).waitFor({ state: "attached" });
    }
    assert.doesNotMatch(await page.locator("main").innerHTML(), /NaN|undefined|Infinity/);
    await page.getByLabel("Show all disks").check();
    await page.locator("#servers tr.disk").nth(2).waitFor();
    await shoot("busy");
    await page.getByLabel("Filter chunkservers").fill("SERVER-2");
    assert.deepEqual(await page.locator("#servers tr:not(.disk) td:first-child").allTextContents(), ["chunkserver-2"]);
    await page.getByLabel("Filter chunkservers").clear();
    await page.getByLabel("Show all disks").uncheck();
    await page.getByLabel("Period").selectOption("Last 24 hours");
    await sees("#step", "peak of 4 min");
    await sees("#throughput .legend .write", /[1-9].* .iB\/s/);
    await page.getByLabel("Period").selectOption("Last 10 minutes");
  },

  async degraded(server, file) {
    await state("Error");
    await sees("#summary", /Chunkservers1 of 3 up/);
    await sees("#health li", server);
    const { headline, findings } = await (await fetch(`${page.url()}api/view`)).json();
    assert.ok(headline.startsWith(findings[0].what), headline);
    await sees("#health .headline p", /\(and \d+ more\)$/);
    await sees("#chunks td .pill.error", /^[1-9]/);
    await isText("#files", file);
    const withheld = await (await fetch(`${page.url()}api/view`)).json();
    assert.deepEqual([...new Set(withheld.files_at_risk.map((it) => it.file))], ["[path withheld]"]);
    await page.emulateMedia({ colorScheme: "dark" });
    await shoot("degraded-dark");
    await page.emulateMedia({ colorScheme: "light" });
    await page.setViewportSize({ width: 390, height: 800 });
    await shoot("degraded-narrow");
    assert.equal(await page.locator("html").evaluate((html) => html.scrollWidth), 390, "the page scrolls sideways");
    await page.setViewportSize({ width: 1280, height: 800 });
  },

  async leaderless() {
    await state("No leader");
    await sees("#summary", /Masters1 of 3 up/);
    await sees("#chunks", "Only a leader");
    await shoot("no-leader");
  },

  async recovered() {
    await state("Healthy");
    await page.locator("#files").waitFor({ state: "hidden" });
  },

  async login(url, token) {
    await page.goto(url);
    for (const attempt of ["0".repeat(64), token]) {
      await page.getByLabel("Token", { exact: true }).fill(attempt);
      assert.equal(await page.locator("#cluster").isVisible(), false);
      await page.getByRole("button", { name: "Open" }).click();
      if (attempt === token) break;
      await sees("#refused", "wrong");
      await shoot("login");
    }
    await sees("#summary", /Chunkservers3 of 3 up/);
  },

  /** The server is in a network namespace, from which it reaches no master. */
  async remote(link) {
    const [url, token] = link.split("#token=");
    const status = async (headers) => (await send(`${url}api/view`, { headers })).statusCode;
    assert.equal(await status({}), 401);
    for (const name of ["peaks", "versions"]) assert.equal((await send(`${url}api/${name}`)).statusCode, 401);
    assert.equal(await status({ host: "localhost" }), 401);
    assert.equal(await status({ authorization: `Bearer ${"0".repeat(64)}` }), 401);
    assert.equal(await status({ authorization: `Bearer ${token}` }), 200);
    await page.goto(link);
    await state("Cluster unreachable");
    assert.equal(page.url(), url, "the token stays in the address bar");
    await page.reload();
    await state("Cluster unreachable");
    await shoot("unreachable");
  },

  async regions(url) {
    await page.goto(url);
    await sees("#regions .title", /Regionsprotected/);
    await sees("#regions td", /\d ms$/);
    assert.equal(await page.locator("#regions table").first().locator("tbody tr").count(), 3);
    await shoot("regions");
  },

  async disconnected() {
    await state("Disconnected");
    await page.locator("#cluster.stale").waitFor();
  },
};

try {
  for await (const line of createInterface({ input: process.stdin })) {
    const [step, ...values] = JSON.parse(line);
    await STEPS[step](...values);
    assert.deepEqual(problems, []);
    console.log(`done ${step}`);
  }
} catch (error) {
  console.error(error, problems, await page.locator("body").innerText());
  process.exitCode = 1;
} finally {
  await browser.close();
}
process.exit();
