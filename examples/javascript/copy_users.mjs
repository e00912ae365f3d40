// Watch the key-value bucket `users`, and keep its documents in a JSON file.
import { renameSync, writeFileSync } from "node:fs";
import { connect } from "@nats-io/transport-node";
import { ChangesLostError, follow, read } from "mnc-client";

const [url, path] = process.argv.slice(2);
if (!path) throw new Error("usage: copy_users.mjs NATS_URL FILE");
const client = await connect({ servers: url, maxReconnectAttempts: -1 });

async function copy() {
  const documents = Object.create(null); // a key may be __proto__
  for await (const { messages } of follow(client, "KV_users")) {
    for (const { subject, headers, data } of messages) {
      const key = subject.slice("$KV.users.".length);
      if (headers?.has("KV-Operation")) delete documents[key];
      else documents[key] = JSON.parse(new TextDecoder().decode(await read(client, data)));
    }
    if (messages.at(-1)?.info.pending) continue; // write the file only after catching up
    writeFileSync(`${path}.new`, JSON.stringify(documents));
    renameSync(`${path}.new`, path);
  }
}

for (;;) {
  try {
    await copy();
  } catch (error) {
    if (!(error instanceof ChangesLostError)) throw error; // otherwise the bucket was recreated
  }
}
