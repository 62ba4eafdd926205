/** The transactional outbox for PostgreSQL, on the same table as Python's. See docs/libraries/OUTBOX.md. */

export { add, cancel, createTable, schema, status } from "./application.js";
export type { AddOptions, CancelOptions, Status, TableOptions } from "./application.js";
export { Relay, type RelayOptions } from "./relay.js";
export type { Queryable } from "./sql.js";
