// A cluster can end several pulls before their messages arrive. A worker must still receive them.
import assert from "node:assert/strict";
import { PullInbox } from "./src/session.mjs";

const subscriptions = new Map();
const connection = {
  subscribe(filter, { callback }) {
    subscriptions.set(filter, callback);
    return { unsubscribe: () => subscriptions.delete(filter) };
  },
};
const send = (to, message) => subscriptions.get(to.replace(/[^.]+$/, "*"))?.(null, message);

const [delivered, statuses] = [[], []];
const inbox = new PullInbox(connection, (message) => delivered.push(message.subject));
const pulls = Array.from({ length: 5 }, () => inbox.nextSubject());
for (const subject of pulls) inbox.subscribe(subject, { callback() {} }).unsubscribe();
send(pulls[0], { subject: "cs.users.insert.1", reply: "ack" });
assert.deepEqual(delivered, ["cs.users.insert.1"]);

// The status of an earlier pull doesn't end the current one.
const current = inbox.nextSubject();
inbox.subscribe(current, { callback: (_, status) => statuses.push(status.subject) });
for (const subject of [pulls[4], current]) send(subject, { subject });
assert.deepEqual(statuses, [current]);
