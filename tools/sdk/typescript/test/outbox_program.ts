/** Runs the outbox for ../../tests/test_outbox*.py. The arguments are a command, a database URL and JSON. */

import * as outbox from "comb-worker/outbox";
import pg from "pg";

type Call = ["add" | "cancel", string, unknown, outbox.AddOptions & { at?: string }];

const [command, url = "", argument = ""] = process.argv.slice(2);

if (command === "commit") {
  const client = new pg.Client(url);
  await client.connect();
  await client.query("BEGIN");
  for (const [name, queue, subject, options] of JSON.parse(argument) as Call[]) {
    if (name === "cancel") await outbox.cancel(client, queue, subject as string, options);
    else await outbox.add(client, queue, subject, { ...options, at: options.at ? new Date(options.at) : undefined });
  }
  await client.query("COMMIT");
  await client.end();
} else {
  const relay = new outbox.Relay(url, JSON.parse(argument) as outbox.RelayOptions);
  await (command === "drain" ? relay.drain() : relay.run());
}
