/** The library keeps the public names of every release. */

import assert from "node:assert/strict";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

import { publicApi } from "./public_api.js";

const RELEASES = "../../../tests/fixtures/release";

test("released names exist, and no option or argument has become required", () => {
  const current = publicApi();
  const files = readdirSync(RELEASES)
    .map((version) => `${RELEASES}/${version}/typescript_api.txt`)
    .filter(existsSync);
  assert.notEqual(files.length, 0);
  for (const file of files) {
    const released = readFileSync(file, "utf8").trimEnd().split("\n");
    const mustBeOptional = current.flatMap((fact) => {
      const [, owner, field] = /^(\S+(?:Options|:Push|:Logger))\.(\w+) exists$/.exec(fact) ?? [];
      const isNew = released.includes(`${owner} is a type`) && !released.includes(fact);
      return isNew ? [`${owner}.${field} is optional`] : [];
    });
    const broken = [...released, ...mustBeOptional].filter((fact) => !current.includes(fact));
    assert.deepEqual(broken, []);
  }
});
