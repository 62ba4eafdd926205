/** Lists what programs can rely on in the built library, one fact per line. See docs/development/COMPATIBILITY.md. */

import assert from "node:assert/strict";
import { fileURLToPath } from "node:url";

import ts from "typescript";

const ENTRY_POINTS = {
  "comb-worker": "dist/index.d.ts",
  "comb-worker/outbox": "dist/outbox/index.d.ts",
  "comb-worker/testing": "dist/testing/index.d.ts",
};

/** The numbers of arguments that a function or a constructor accepts. */
function* calls(checker: ts.TypeChecker, name: string, type: ts.Type): Generator<string> {
  for (const signature of [...type.getCallSignatures(), ...type.getConstructSignatures()]) {
    const declaration = signature.declaration;
    if (!declaration || !isPublic(declaration)) continue;
    const parameters = [...declaration.parameters].filter(ts.isParameter);
    const required = parameters.filter((it) => !it.dotDotDotToken && !checker.isOptionalParameter(it)).length;
    for (let count = required; count <= parameters.length; count++) yield `${name} accepts ${count}`;
  }
}

function isPublic(declaration: ts.Declaration): boolean {
  const isHidden = ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier;
  return !isHidden && !declaration.getSourceFile().fileName.includes("node_modules");
}

function* members(checker: ts.TypeChecker, name: string, type: ts.Type): Generator<string> {
  yield* calls(checker, name, type);
  for (const variant of type.isUnion() ? type.types : []) {
    if (variant.isStringLiteral()) yield `${name} includes ${variant.value}`;
  }
  for (const property of type.getProperties()) {
    if (property.name.startsWith("#") || !property.declarations?.some(isPublic)) continue;
    const path = `${name}.${property.name.replace(/^__(@\w+)@\d+$/, "$1")}`;
    yield `${path} exists`;
    if (property.flags & ts.SymbolFlags.Optional) yield `${path} is optional`;
    if (property.flags & ts.SymbolFlags.Method) yield* calls(checker, path, checker.getTypeOfSymbol(property));
  }
}

/** Reads the declaration files below the working directory. */
export function publicApi(): string[] {
  const options = { module: ts.ModuleKind.NodeNext, lib: ["lib.es2023.d.ts"], types: ["node"], strict: true };
  const program = ts.createProgram(Object.values(ENTRY_POINTS), options);
  const checker = program.getTypeChecker();
  const facts: string[] = [];
  for (const [entry, path] of Object.entries(ENTRY_POINTS)) {
    const file = program.getSourceFile(path);
    const module = file && checker.getSymbolAtLocation(file);
    assert(module, `${path} is missing; run npm run build`);
    for (const exported of checker.getExportsOfModule(module)) {
      const name = `${entry}:${exported.name}`;
      const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
      if (symbol.flags & ts.SymbolFlags.Type) {
        facts.push(`${name} is a type`, ...members(checker, name, checker.getDeclaredTypeOfSymbol(symbol)));
      }
      if (symbol.flags & ts.SymbolFlags.Value && !exported.declarations?.some(ts.isTypeOnlyImportOrExportDeclaration)) {
        facts.push(`${name} is a value`, ...members(checker, name, checker.getTypeOfSymbol(symbol)));
      }
    }
  }
  return [...new Set(facts)].sort();
}

if (process.argv[1] === fileURLToPath(import.meta.url)) console.log(publicApi().join("\n"));
