/** The module that embed-parser.mjs copies into the package. */

export { HTTPParser } from "http-parser-js";
