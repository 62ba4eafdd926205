// Checks that a page fits a laptop and a phone. If SCREENSHOTS names a directory, each view is also saved there.
import assert from "node:assert/strict";
import { join } from "node:path";

export const LAPTOP = { width: 1366, height: 768 };
export const PHONE = { width: 390, height: 844 };

/** Runs in the browser. Describes whatever is beyond the edge of the screen, or cut off by a box around it. */
async function overflows() {
  // Charts follow a change of size one frame later.
  for (let frame = 0; frame < 2; frame++) await new Promise(requestAnimationFrame);
  const width = document.documentElement.clientWidth;
  const faults = document.documentElement.scrollWidth > width ? ["the page scrolls sideways"] : [];
  const describe = (/** @type {Element} */ element) => `<${element.localName}> ${element.textContent.slice(0, 40)}`;
  for (const box of document.querySelectorAll("aside, dialog, .card, .stat, .table, td, pre"))
    if (box.scrollWidth > box.clientWidth + 1) faults.push(`${describe(box)} is wider than its box`);
  for (const element of document.querySelectorAll("a, button, input, select, textarea, td, dd, h1")) {
    const { left, right } = element.getBoundingClientRect();
    if (left < 0 || right > width + 1) faults.push(`${describe(element)} is off the screen`);
  }
  return faults;
}

/**
 * @param {import("playwright-core").Page} page
 * @param {string} name
 */
export async function assertFits(page, name) {
  // Starting with the current size saves a layout.
  for (const size of page.viewportSize()?.width === PHONE.width ? [PHONE, LAPTOP] : [LAPTOP, PHONE]) {
    await page.setViewportSize(size);
    const faults = await page.evaluate(overflows);
    if (process.env.SCREENSHOTS) {
      const path = join(process.env.SCREENSHOTS, `${size.width}-${name.replace(/\W+/g, "-")}.png`);
      await page.screenshot({ path, fullPage: !(await page.getByRole("dialog").count()) });
    }
    assert.deepEqual(faults, [], `${name} at ${size.width} pixels`);
  }
}
