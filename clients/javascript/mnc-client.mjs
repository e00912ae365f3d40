// For consumers of mnc: follow a collection, read large payloads, and find documents by key.
import { createHash } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { AckPolicy, DeliverPolicy, jetstream } from "@nats-io/jetstream";
import { Objm } from "@nats-io/obj";

const TEMPORARY = ["JetStreamStatusError", "NoRespondersError", "RequestError", "TimeoutError"];

/** After this time without messages, the position moves past those of other subjects. */
const QUIET_MS = 30_000;

/** Messages after the position may have expired, or the stream was deleted and made again. */
export class ChangesLostError extends Error {}

/**
 * Yield messages in order, up to 100 at once, and the position after them.
 *
 * Store the position together with what the messages change, and continue with it; without one, the
 * first message of the stream comes first. If there are no messages, only the position is new.
 *
 * Throws ChangesLostError. While NATS or a known stream is away, it waits.
 */
export async function* follow(connection, stream, { subject = ">", position = "" } = {}) {
  const client = jetstream(connection);
  const manager = await client.jetstreamManager();
  for (;;) {
    const began = Date.now();
    let count = 0;
    try {
      const [seq, known, stored = known] = position ? position.split("@").map(Number) : [0, 0];
      const { created, ts, config, state, cluster } = await manager.streams.info(stream);
      const [made, now] = [created, ts].map((time) => Math.floor(Date.parse(time) / 1000));
      const isKept = state.first_seq - 1 <= seq && seq <= state.last_seq && made === known;
      // The markers of mnc never expire, so the first sequence number doesn't show that events have.
      const isOld = config.max_age > 0 && now - stored >= config.max_age / 1e9;
      if (position && (!isKept || (isOld && seq < state.last_seq))) {
        throw new ChangesLostError(`the stream ${stream} may lack changes after ${position}`);
      }
      const { name } = await manager.consumers.add(stream, {
        ack_policy: AckPolicy.None,
        deliver_policy: DeliverPolicy.StartSequence,
        opt_start_seq: seq + 1,
        filter_subject: subject,
        inactive_threshold: 60e9,
      });
      const areCurrent = (cluster?.replicas ?? []).every(({ current }) => current);
      const changes = await client.consumers.get(stream, name);
      while (count < 10_000) { // then look again whether messages have expired
        const first = await changes.next({ expires: QUIET_MS });
        if (!first) { // nothing is new, or messages are on the way
          const info = await changes.info().catch(() => null);
          const isQuiet = info?.num_pending === 0 && info.delivered.consumer_seq === 0;
          const isLong = Date.now() - began > QUIET_MS / 2;
          if (isQuiet && isLong && areCurrent && (state.last_seq > seq || config.max_age)) {
            position = `${state.last_seq}@${made}@${now}`;
            yield { messages: [], position };
          }
          break;
        }
        const messages = [first];
        const max_messages = Math.min(first.info.pending, 99);
        const rest = max_messages ? await changes.fetch({ max_messages, expires: 5_000 }) : [];
        for await (const message of rest) messages.push(message);
        const last = messages.at(-1);
        count += messages.length;
        if (last.info.deliverySequence !== count) break; // some were lost on the way
        position = `${last.seq}@${made}@${Math.floor(last.info.timestampNanos / 1e9)}`;
        yield { messages, position };
      }
    } catch (error) {
      const isAway = error.status === 503 || (error.status === 404 && position);
      if (!isAway && !TEMPORARY.includes(error.name)) throw error;
      await sleep(1000);
    }
  }
}

/** Return the payload of a message or of an entry in a bucket, which says where a large one is. */
export async function read(connection, data) {
  const text = new TextDecoder().decode(data);
  const isSuch = text.startsWith('{"_id":{"_data":') && text.includes('"payload":{"bucket":');
  const { bucket, object, sha256 } = (isSuch && JSON.parse(text).payload) || {};
  if (!sha256) return data;
  const payload = await (await new Objm(connection).open(bucket)).getBlob(object);
  if (!payload) throw new Error(`the object ${object} is gone`);
  if (digest(payload) !== sha256) throw new Error(`the object ${object} has changed`);
  return payload;
}

const digest = (data) => createHash("sha256").update(data).digest("hex");

/**
 * Return the last token of a document's subjects.
 *
 * The `_id` is a string, a whole number, {$oid: "65f0c0ff…"} or {$uuid: "550e8400-…"}, which plain
 * documents have as text.
 */
export function toToken(id) {
  if (typeof id === "bigint" || Number.isInteger(id)) return BigInt(id).toString();
  if (id?.$oid) return id.$oid;
  if (id?.$uuid) return `u:${id.$uuid}`;
  if (typeof id !== "string") throw new TypeError(`no id of the type ${typeof id} is known here`);
  const isLikeOthers = /^([0-9A-Fa-f]{24}|-?[0-9]+|)$|^[a-z]:/.test(id);
  const escape = (it) => `%${it.charCodeAt(0).toString(16).toUpperCase()}`;
  let token = encodeURIComponent(id).replace(/[.!~*'()]/g, escape);
  token = token.replaceAll("%3A", ":").replaceAll("%40", "@");
  if (isLikeOthers || token.includes("%")) token = `s:${token}`;
  return token.length > 200 ? `h:${digest(token)}` : token;
}

/** Return a document's key in a bucket, which then also ends its subjects; see `toToken`. */
export function toKey(id) {
  return toToken(id).replaceAll("%", "==").replaceAll(":", "=3A").replaceAll("@", "=40");
}

/** Return the `_id` for a key or a token; throw an error if only the payload has it. */
export function toId(key) {
  const token = key.replaceAll("=3A", ":").replaceAll("=40", "@").replaceAll("==", "%");
  if (/^[0-9a-f]{24}$/.test(token)) return { $oid: token };
  if (/^-?[0-9]+$/.test(token)) return Number.isSafeInteger(+token) ? +token : BigInt(token);
  if (!/^[a-z]:/.test(token)) return token;
  if (token[0] === "s") return decodeURIComponent(token.slice(2));
  if (token[0] === "u") return { $uuid: token.slice(2) };
  throw new RangeError(`the payload has the id for the key ${key}, but not this function`);
}
