// The browser's half of the step `browser` of the suite `s3`: node s3-browser.js CHROMIUM TASK

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { chromium } from "playwright-core";

const task = JSON.parse(process.argv[3]);
const inputs = Object.entries(task.form.fields).map(([name, value]) => `<input name="${name}" value="${value}">`);
const html = `<meta charset="utf-8"><form action="${task.form.url}" method="post" enctype="multipart/form-data">
  ${inputs.join("")}<input type="file" name="file"><button>Upload</button></form>`;
const server = createServer((_, response) => response.setHeader("content-type", "text/html").end(html));
server.listen(new URL(task.origin).port, "127.0.0.1");
const browser = await chromium.launch({
  executablePath: process.argv[2],
  chromiumSandbox: process.getuid() !== 0,
  args: ["--disable-gpu", "--disable-quic", "--disable-sync", "--no-proxy-server"],
});
const page = await browser.newPage();
await page.goto(task.origin);

const seen = await page.evaluate(async ({ put, get, missing, closed, scripted }) => {
  const upload = { method: "PUT", body: "from a page", headers: { "content-type": "application/json" } };
  const body = new FormData();
  Object.entries(scripted.fields).forEach(([name, value]) => body.append(name, value));
  body.append("file", new Blob([upload.body]));
  return {
    etag: (await fetch(put, upload)).headers.get("etag").length,
    text: await (await fetch(get, { headers: { range: "bytes=5-" } })).text(),
    missing: (await fetch(missing)).status,
    closed: await fetch(closed, upload).catch((error) => error.name),
    posted: (await fetch(scripted.url, { method: "POST", body })).status,
  };
}, task);
assert.deepEqual(seen, { etag: 34, text: "a page", missing: 404, closed: "TypeError", posted: 204 });

await page.setInputFiles("input[type=file]", task.file);
await page.click("button");
await page.waitForURL(`${task.origin}/done?*`);
assert.equal(new URL(page.url()).searchParams.get("key"), `in/${task.file}`);
await browser.close();
server.close();
