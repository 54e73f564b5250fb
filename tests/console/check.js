// Drives the console in Chromium. tests/tests/lifecycle/console.rs prepares the cluster and sets these variables.
import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const { CHROMIUM, CONSOLE, MONITOR_TOKEN, VIEW_TOKEN, OPERATE_TOKEN, XID, MARKUP, ATONE_SCREENSHOTS } = process.env;

const browser = await chromium.launch({ executablePath: CHROMIUM, args: ["--disable-gpu", "--disable-quic"] });
const page = await browser.newPage({ viewport: { width: 1280, height: 720 }, colorScheme: "light" });
page.setDefaultTimeout(60_000);
const problems = [];
page.on("pageerror", (error) => problems.push(error.message));
page.on("dialog", (dialog) => problems.push(`a script ran: ${dialog.message()}`) && dialog.dismiss());
page.on("console", (message) => /Content Security|TrustedHTML/.test(message.text()) && problems.push(message.text()));
page.on(
  "request",
  (request) => request.url().startsWith(`${CONSOLE}/`) || problems.push(`a request to ${request.url()}`),
);

const button = (name) => page.getByRole("button", { name, exact: true });
const sees = (text) => page.getByText(text).first().waitFor();
const status = page.getByRole("complementary", { name: "Status" });
const verdict = (word) => status.locator(".badge").getByText(word).waitFor();
const open = (name) => page.getByRole("navigation").getByRole("link", { name }).click();

async function screenshot(name) {
  if (ATONE_SCREENSHOTS) await page.screenshot({ path: `${ATONE_SCREENSHOTS}/${name}.png`, fullPage: true });
}

const replies = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Has the test do something to the cluster, and waits until it has. */
async function ask(step) {
  console.log(step);
  await replies.next();
}

async function signIn(token) {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

/** Presses Tab until the element has the focus, and then Enter. */
async function activate(locator) {
  await locator.waitFor();
  for (let presses = 0; !(await locator.evaluate((one) => one === document.activeElement)); presses++) {
    assert(presses < 50, `the keyboard does not reach ${locator}`);
    await page.keyboard.press("Tab");
  }
  await page.keyboard.press("Enter");
}

try {
  await page.goto(`${CONSOLE}/`);
  await signIn("wrong");
  await sees("unknown or revoked token");
  await screenshot("sign-in");

  // A token that may see no page can be given back.
  await signIn(MONITOR_TOKEN);
  await sees("permission denied");
  await button("Sign out").click();

  // A view token sees the blocked rollback, but not its rows, and cannot resolve it.
  await signIn(VIEW_TOKEN);
  await sees("Blocked rollbacks: 1");
  await verdict("degraded");
  await sees(`order ${MARKUP}`);
  await sees("Waiting sessions");
  await screenshot("overview");
  await page.locator(".alarm").getByRole("link", { name: XID }).click();
  await sees("need a token with the role operate");
  assert(await button("Retry").isDisabled());
  await button("Retry").evaluate((one) => one.removeAttribute("disabled") ?? one.click());
  await page.getByLabel("Reason").fill("not allowed");
  await page.keyboard.press("Enter");
  await sees("permission denied");
  await page.keyboard.press("Escape");

  await open("Locks");
  await page.locator(".graph .edge").first().waitFor({ state: "attached" });
  await screenshot("locks");
  await page.getByLabel("Table").fill("shop.t.PRIMARY");
  await page.getByRole("cell", { name: "shop.item", exact: true }).waitFor({ state: "detached" });
  await page.getByRole("row").filter({ hasText: "shop.t" }).getByRole("link").first().click();
  await sees("Sessions that wait for it");
  await open("Sessions");
  await sees("waiting");
  const waiter = page.getByRole("row").filter({ hasText: "waiting" }).filter({ hasText: "UPDATE t SET v = ?" });
  await waiter.getByRole("cell").nth(6).getByRole("link").waitFor();
  await page.locator("tbody tr").first().getByText("waiting").waitFor();
  assert(await button("Kill").first().isDisabled());
  for (const width of [900, 1280]) {
    await page.setViewportSize({ width, height: 720 });
    const overhang = await waiter
      .getByRole("button")
      .evaluate((one) => one.getBoundingClientRect().right - one.closest(".scroll").getBoundingClientRect().right);
    assert(overhang <= 0, `the Kill button is clipped by ${overhang} of ${width} pixels`);
  }
  await screenshot("sessions");
  await open("Coverage");
  await sees("tables have untagged writes");
  const untagged = page.getByRole("row").filter({ hasText: "DELETE FROM item WHERE id = (SELECT ? AS `<img src=x>`)" });
  assert.deepEqual((await untagged.getByRole("cell").allTextContents()).slice(0, 3), ["1", "0", "0"]);
  assert.equal(await page.locator("main img").count(), 0);
  await sees("UPDATE item SET note = ? WHERE id = ?");
  await screenshot("coverage");
  await page.getByLabel("Table").fill("nothing");
  await sees("no write matches");
  await open("Messages");
  const message = page.getByRole("row").filter({ hasText: MARKUP });
  await message.getByText("HTTP 500").waitFor();
  assert(await message.getByRole("button").isDisabled());
  await screenshot("messages");
  await page.getByRole("row", { name: "waiting" }).getByRole("link").click();
  await sees("Branch 2 on target:events");
  await sees("locks held, reserved, held back");
  await screenshot("transaction-kinds");
  await open("Databases");
  await sees("served");
  await screenshot("databases");
  await page.getByRole("link", { name: "Loss 1" }).click();
  await sees("shop.item (4711)");
  assert(await button("Acknowledge").isDisabled());
  await screenshot("loss");
  await open("Cluster");
  await sees("atone-proxy-");
  await sees("Seata clients");
  await sees(MARKUP);
  await screenshot("cluster");

  // An operator finds and resolves it with the keyboard alone.
  await button("Sign out").click();
  await signIn(OPERATE_TOKEN);
  await sees("(operate)");
  await activate(page.getByRole("navigation").getByRole("link", { name: "Transactions" }));
  await sees("stocktaking");
  await screenshot("transactions");
  await page.keyboard.press("/");
  await page.keyboard.type("order <script");
  await page.getByText("stocktaking").waitFor({ state: "detached" });
  await activate(page.getByRole("link", { name: XID }));
  const row = page.getByRole("row", { name: "note (differs)" });
  await row.waitFor();
  assert.deepEqual((await row.getByRole("cell").allTextContents()).slice(1), ["'new'", "'sold'", `'${MARKUP}'`]);
  assert.equal(await page.locator("main script, main img").count(), 0);
  await sees("UPDATE item SET note = ? WHERE id = ?");
  await screenshot("transaction");

  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  assert.notEqual(await background(), light);

  // A dialog names its target, and does not outlive its page.
  await activate(button("Retry"));
  await page.getByRole("dialog", { name: XID }).waitFor();
  await page.goBack();
  await page.locator("dialog").waitFor({ state: "detached" });
  await page.goForward();

  // A resolution applies only to the rows as they were shown.
  await activate(page.getByRole("link", { name: "Preview: Restore" }));
  await page.getByRole("columnheader", { name: "Becomes" }).waitFor();
  assert.deepEqual((await row.getByRole("cell").allTextContents()).slice(3), [`'${MARKUP}'`, "'new'"]);
  await ask("change the row");
  await activate(button("Apply"));
  await page.keyboard.type("too late");
  await page.keyboard.press("Enter");
  await sees("have changed since that preview");
  await page.keyboard.press("Escape");
  await activate(button("Preview again"));
  await sees("'recounted'");
  await activate(button("Apply"));
  await page.keyboard.type(`counted ${MARKUP}`);
  await screenshot("resolve-dark");
  await page.keyboard.press("Enter");
  await page
    .getByRole("row")
    .filter({ hasText: `counted ${MARKUP}` })
    .getByRole("link", { name: XID })
    .click();
  await page.locator(".summary").getByText("rolled back").waitFor();
  await screenshot("transaction-dark");
  await button("Theme").click();
  assert.equal(await background(), light);

  await open("Messages");
  await activate(message.getByRole("button", { name: "Retry" }));
  await page.keyboard.type("the target is back");
  // A request that is under way cannot be cancelled, and one without an answer is no success.
  await ask("freeze the proxy");
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Cancel", disabled: true }).waitFor();
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").getByText("The retry is not confirmed").waitFor();
  await button("Cancel").click();
  await ask("thaw the proxy");
  await sees("order-8");
  await message.waitFor({ state: "detached" });

  await open("Lost commits");
  await activate(button("Acknowledge"));
  await page.keyboard.type("entered again");
  await page.keyboard.press("Enter");
  await sees("acknowledged by dba");

  await open("Audit log");
  await sees("the target is back");
  await sees("resolve restore");
  await sees(`counted ${MARKUP}`);
  await screenshot("audit");

  // A click survives the refreshes while its button is down.
  await open("Overview");
  await page.locator("main table").getByRole("link").first().hover();
  await page.mouse.down();
  await page.waitForResponse(/overview/);
  await page.waitForTimeout(500);
  await page.mouse.up();
  await sees("Events");

  // An outage shows on every page, and so does the age of a page that cannot be refreshed.
  await ask("kill the proxy");
  await open("Messages");
  await verdict("down");
  await sees("The list is incomplete: no proxy serves");
  await open("Databases");
  await sees("unserved");
  await open("Cluster");
  await sees("Seata clients");
  await page.setViewportSize({ width: 400, height: 400 });
  await page.locator("main h1").selectText();
  await status.getByText("while text is selected").waitFor();
  await page.evaluate(() => getSelection().removeAllRanges());
  await status.getByText("This page is").waitFor({ state: "hidden" });
  await ask("kill this node");
  await page.mouse.wheel(0, 2000);
  await verdict("unknown");
  const age = status.getByText(/This page is .* old/);
  await age.waitFor();
  assert((await page.evaluate(() => scrollY)) > 0 && (await age.boundingBox()).y >= 0, "the age is out of view");
  assert.deepEqual(problems, []);
} catch (error) {
  console.error(problems, await page.locator("body").innerText());
  throw error;
} finally {
  await browser.close();
  await replies.return();
  process.stdin.destroy();
}
