// The steps of browser.js that check the tabs. testing/harness/src/suite/web/tabs.rs has filled the cluster.

import assert from "node:assert/strict";

/**
 * @typedef {object} Driver
 * @property {import("playwright-core").Page} page
 * @property {(selector: string, text: string | RegExp) => Promise<void>} sees
 * @property {(name: string) => Promise<unknown>} shoot
 * @property {(selector: string, name: string) => Promise<void>} isText
 */

/** How the page shows the hostile name. */
const NAME = String.raw`<img src=x onerror=alert(3)>\u{a}\u{1b}[1m\u{202e}gpj.#&?%2f+\x5cxfe\xff`;
const PATH = `/secret/east/${NAME}`;
const FOR_GUESTS = ["classes", "backups", "versions"];
const WITH_TOKEN = ["directories", "quotas", "snapshots", "exports", "gateways", "events"];

/**
 * Returns the status and the text of a reply that is not pending.
 * @param {string} url
 * @param {string} [token]
 */
async function get(url, token) {
  for (;;) {
    const response = await fetch(url, { headers: token ? { authorization: `Bearer ${token}` } : {} });
    const reply = { status: response.status, text: await response.text() };
    if (reply.status !== 202) return reply;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

/**
 * Takes a screenshot, and checks that the page has no broken figure and fits a phone.
 * @param {Driver} driver
 * @param {string} name
 */
async function inspect({ page, shoot }, name) {
  await shoot(name);
  assert.doesNotMatch(await page.locator("main").innerText(), /NaN|undefined|Infinity|null|Invalid|\p{Bidi_Control}/u);
  await page.setViewportSize({ width: 390, height: 800 });
  await page.waitForFunction("document.documentElement.scrollWidth === 390");
  await page.setViewportSize({ width: 1280, height: 800 });
}

/**
 * @param {Driver} driver
 * @param {string} link
 */
async function directories(driver, link) {
  const { page, sees, isText } = driver;
  const enter = (name) => page.locator("#content").getByRole("link", { name, exact: true }).click();
  await page.goto(`${link}&tab=directories`);
  await sees("#content tbody tr:first-child", /^secret\/\d+%8 MiB4 MiB4 MiB2/);
  await enter("secret");
  await sees("#content tbody tr:first-child", /^east\/75%6 MiB3 MiB3 MiB12$/);
  await sees("#content tbody tr", /^small25%2 MiB1 MiB/);
  await inspect(driver, "directories");
  await enter("east");
  await enter(NAME);
  await isText("#content td", "w".repeat(255));
  await inspect(driver, "directories-hostile");
  await page.goBack();
  await isText("#content td", NAME);

  const jump = async (path) => {
    await page.getByLabel("Path").fill(path);
    await page.getByRole("button", { name: "Go" }).click();
  };
  await jump("/secret/<img src=x>");
  await sees("#content .error", "/secret/<img src=x>: ");
  await jump("many/");
  await sees("#parts", "the 500 entries");
  await sees("#content .note", "300 more are not shown");
  await enter("Next part");
  await sees("#parts", "the 20 entries");
  assert.equal(await page.locator("#content tbody tr").count(), 20);
}

/**
 * @param {Driver} driver
 * @param {string} link
 * @param {string} accessKey
 * @param {string} secretKey
 */
async function tabs(driver, link, accessKey, secretKey) {
  const { page, sees, isText } = driver;
  const expected = {
    Quotas: { names: [PATH], rows: [/\\xff1full100%3 MiB/, /^\/secret\/old moved/, /^user 4321/] },
    Classes: { names: ["<script>alert(4)</script>"], rows: [/^wide.*fulfilled/, /^EC16\+4.*unused, cannot be fulfilled/] },
    Snapshots: { names: [PATH, "<img src=x>"], rows: [/manual.*3 MiB/, /^\/secret\/old moved.*1 h3/] },
    Backups: { names: [], rows: [/\d .iB.*chunkserver-\d/] },
    Exports: { names: [PATH], rows: [/^hostile.*activeread-only/, /^moved\/secret\/old0moved/] },
    Gateways: { names: [accessKey], rows: [/^http:\/\/127/, /hostile43214321/] },
    Events: { names: [], rows: [/quota of directory \/secret\/east\/<img src=x/, /quota of directory \/secret\/new was set/, /\d0admin.*wide/, /\d1leader/] },
    Versions: { names: ["master-1", "chunkserver-2"], rows: [/format version/] },
  };
  for (const [label, { names, rows }] of Object.entries(expected)) {
    await page.getByRole("navigation").getByRole("link", { name: label }).click();
    await sees("nav [aria-current]", label);
    for (const row of rows) await sees("#content tbody tr", row);
    for (const name of names) await isText("#content", name);
    if (label === "Classes") assert.equal(await page.locator("#content .pill.error").count(), 0);
    if (label === "Backups") await sees("#content h2", /^Last good backup \d+ (s|min) ago$/);
    await inspect(driver, label.toLowerCase());
  }
  const [url, token] = link.split("#token=");
  for (const name of ["view", ...FOR_GUESTS, ...WITH_TOKEN]) {
    const { status, text } = await get(`${url}api/${name}`, token);
    assert.equal(status, 200);
    for (const secret of [secretKey, token]) assert.ok(!text.includes(secret), `${name} has a secret`);
  }
}

/**
 * A local user without the token sees no path, and the page says how to get them.
 * @param {Driver} driver
 * @param {string} link
 */
async function guest({ page, sees, shoot }, link) {
  const [url, token] = link.split("#token=");
  await page.goto(link);
  await sees("#health li", "(/secret/east): the quota of directory /<img");
  for (const wrong of [undefined, "0".repeat(64)]) {
    for (const name of WITH_TOKEN) assert.equal((await get(`${url}api/${name}`, wrong)).status, 401);
    for (const name of ["view", "peaks", ...FOR_GUESTS]) {
      const { status, text } = await get(`${url}api/${name}`, wrong);
      assert.equal(status, 200);
      assert.doesNotMatch(text, /secret|east|alert\(3\)/);
    }
  }
  await page.evaluate("sessionStorage.clear()");
  await sees("#withheld", "Paths are withheld");
  await sees("#health li", /quota of directory \[path withheld\]/);
  await shoot("guest");
  await page.getByRole("link", { name: "Enter the token" }).click();
  await sees("#login", "This tab needs the token");
  await shoot("guest-login");
  await page.getByLabel("Token", { exact: true }).fill(token);
  await page.getByRole("button", { name: "Open" }).click();
  await sees("#content td", "secret");
}

/**
 * Multiplies the servers and clients in the replies, and extends the peaks to a day with a gap.
 * @param {Driver} driver
 * @param {string} link
 */
async function crowd(driver, link) {
  const { page, sees } = driver;
  const edit = (pattern, change) =>
    page.route(pattern, async (route) => route.fulfill({ json: change(await (await route.fetch()).json()) }));
  const copies = (length, change) => Array.from({ length }, (_, index) => change(index));
  await edit("**/api/view*", (view) => ({
    ...view,
    servers: copies(200, (index) => ({ ...view.servers[0], name: `server-${index}` })),
    clients: copies(1000, (index) => ({ ...view.clients[0], name: `client-${index}`, operations_per_s: index || null })),
  }));
  await edit("**/api/peaks*", (day) => {
    const point = (index) => ({ ...day.peaks.at(-1), unix_ms: day.from_unix_ms + index * day.step_ms, read_bytes_per_s: index << 20 });
    return { ...day, peaks: copies(360, point).toSpliced(100, 30) };
  });
  await page.goto(link);
  await sees("#servers .note", "150 more are not shown");
  await sees("#clients tbody tr:first-child", /^client-999.*999\/s/);
  await page.getByLabel("Filter chunkservers").fill("server-199");
  await sees("#servers td", "server-199");
  await page.getByLabel("Filter chunkservers").clear();
  await page.getByLabel("Period").selectOption("Last 24 hours");
  await sees("#throughput .legend .read", "359 MiB/s");
  assert.equal((await page.locator("#throughput .read .curve").getAttribute("d")).match(/M/g).length, 2);
  await inspect(driver, "crowd");
  await page.unrouteAll({ behavior: "ignoreErrors" });
}

/**
 * @param {Driver} driver
 * @param {string} link of `mooseng web` on loopback
 */
async function local({ page, sees }, link) {
  assert.equal((await get(`${link.split("#")[0]}api/directories`)).status, 401);
  await page.goto(`${link}&tab=directories`);
  await sees("#content td", "secret");
}

/** @param {Driver} driver */
export function tabSteps(driver) {
  return Object.fromEntries([directories, tabs, guest, crowd, local].map((step) => [step.name, step.bind(null, driver)]));
}
