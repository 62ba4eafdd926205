// JSON that a user has typed.
import { parse, type ParseError } from "jsonc-parser";

/** Throws an error that says where the text stops being JSON. `what` names the field. */
export function parseTyped(what: string, text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    const errors: ParseError[] = [];
    parse(text, errors, { disallowComments: true });
    const lines = text.slice(0, errors[0]?.offset).split("\n");
    throw new Error(
      `The ${what} is not valid JSON at line ${lines.length}, column ${(lines.at(-1)?.length ?? 0) + 1}. ` +
        "Text and names need straight double quotes.",
    );
  }
}
