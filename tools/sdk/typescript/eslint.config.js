import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import ts from "typescript-eslint";

const nodeTest = { from: "package", package: "node:test", name: "test" };

export default defineConfig(js.configs.recommended, ts.configs.recommendedTypeChecked, {
  languageOptions: {
    parserOptions: { project: ["tsconfig.json", "test/tsconfig.json"] },
    globals: { console: "readonly" },
  },
  rules: { "@typescript-eslint/no-floating-promises": ["error", { allowForKnownSafeCalls: [nodeTest] }] },
});
