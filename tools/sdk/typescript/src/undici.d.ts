/** The parts of undici that embed-undici.mjs copies into the package. */

export { buildConnector, Client } from "undici";
