// Fills one partition's window from its consumer, keeps the lease, and acknowledges.
//
// One task pulls and reads the consumer's state in turn, so that no delivery is in flight while the
// two are compared. A second task sends the acknowledgements.

import { setTimeout as sleep } from "node:timers/promises";
import { linkOf } from "../audit.mjs";
import { decodeEvent } from "../decoding.mjs";
import { Message, NO_LINK, NS_PER_MS } from "../delivery.mjs";
import { NO_CONSUMER, UnavailableError, hasCode, warn, workLost } from "../errors.mjs";
import { PULL_WAIT_MS, statusListeners } from "../session.mjs";
import { Attempts } from "./attempts.mjs";
import { PRIORITY_GROUP } from "./consumer.mjs";
import { MIN_REST_MS } from "./health.mjs";
import { PROGRESS_NOTE } from "./progress.mjs";
import { Alarm, now } from "./waiting.mjs";
import { Entry, Window } from "./window.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Progress } from "./progress.mjs" */
/** @import { Replica } from "./replica.mjs" */

const [ACK, NAK, IN_PROGRESS] = ["+ACK", "-NAK", "+WPI"];
const MAX_WINDOW_BYTES = 64 * 2 ** 20;
/** A consumer counts as deleted once it is missing so often in a row: a restart can hide it. */
const MAX_ABSENCES = 8;
/** Time for a late delivery, or for another replica that is between two pulls. */
const SECOND_LOOK_MS = 100;
const FAREWELL_MS = 8000;

/** One replica's side of one consumer. */
export class Partition {
  pin = "";
  #pullAlarm = new Alarm();
  #ackAlarm = new Alarm();
  #pulledAtMs = 0;
  #renewedAtMs = 0;
  #syncedAtMs = 0;
  #wasInterrupted = true;
  #absences = 0;
  /** The oldest of the messages that were last returned to JetStream. */
  #returnedSeq = 0;
  /**
   * Started changes whose lease has ended, so that a direct redelivery isn't repeated.
   *
   * @type {Map<number, Entry>}
   */
  #disowned = new Map();
  #replica;
  #group;
  #consumer;
  #state;
  #renewMs;
  #pullMs;

  /**
   * @param {Replica} replica
   * @param {number} number
   * @param {ConsumerState} state
   * @param {Progress} progress
   */
  constructor(replica, number, state, progress) {
    const { group, options } = replica;
    this.#replica = replica;
    this.#group = group;
    this.#consumer = group.consumers[number];
    this.#state = state;
    this.#renewMs = group.ackWaitMs / 5;
    this.#pullMs = Math.min(PULL_WAIT_MS, this.#renewMs);
    this.progress = progress;
    this.window = new Window(group.ackWaitMs, { isKeyed: options.concurrency > 1 });
    this.window.interrupt();
    this.attempts = new Attempts(replica, number, this.window, () => this.wake());
    /** Without a signal, because a shutdown still has to return the messages. */
    this.api = group.newApi();
  }

  wake() {
    this.#pullAlarm.set();
    this.#ackAlarm.set();
  }

  /** Return after the replica has stopped, and this partition's changes are settled. */
  async run() {
    const ending = new AbortController();
    const ackApi = this.#group.newApi(ending.signal);
    // This task outlasts the last pull, which may still bring a message.
    this.#replica.spawn(
      this.#repeat(
        ackApi,
        () => this.#acknowledge(ackApi),
        () => ending.signal.aborted,
      ),
    );
    // A reconnect between two requests fails neither of them.
    const onStatus = (/** @type {any} */ { type }) => type === "disconnect" && this.#interrupt();
    const listeners = statusListeners(this.#group.connection).add(onStatus);
    try {
      await this.#repeat(
        this.api,
        () => this.#step(),
        () => this.#isFinished(),
      );
    } finally {
      this.window.mode = "draining";
      listeners.delete(onStatus);
      this.api.releaseAll();
      ending.abort();
      this.#ackAlarm.set();
    }
    await this.#leaveNote().catch(() => {}); // the note is optional
  }

  /**
   * @param {Api} api
   * @param {() => Promise<void>} step
   * @param {() => boolean} isOver
   */
  async #repeat(api, step, isOver) {
    while (!isOver()) {
      try {
        await step();
        api.outage.end();
      } catch (error) {
        this.#interrupt();
        this.#replica.updatePhase();
        if (!isOver()) await api.recover(error);
      }
    }
  }

  #interrupt() {
    this.window.interrupt();
    this.#wasInterrupted = true;
    this.#pullAlarm.set();
  }

  #isFinished() {
    if (!this.#replica.stopping.aborted || this.attempts.running.size) return false;
    const busyAtMs = Math.max(this.attempts.endedAtMs, this.#pulledAtMs);
    return !this.window.size || now() > busyAtMs + this.#group.ackWaitMs;
  }

  async #step() {
    const { window } = this;
    if (this.#needsSync()) await this.#sync();
    if (this.#replica.stopping.aborted) {
      this.#replica.schedule(); // returning the last pull's message would count as an attempt
      window.mode = "draining";
    }
    if (window.mode === "draining" && window.size) await this.#drain();
    else if (this.#wantsMessages()) await this.#pull();
    else if (!this.#isFinished()) await this.#pullAlarm.nap(this.#pullMs);
    this.attempts.warnIfSlow();
  }

  // --- pulling -----------------------------------------------------------------------------------

  #wantsMessages() {
    if (this.window.size) return this.window.isPinned;
    const isResting = now() < this.attempts.restsUntilMs;
    const isBusy = this.attempts.running.size || this.progress.doubts.length;
    return !(isResting || isBusy || this.#replica.stopping.aborted);
  }

  /** Wait up to a second. A shutdown awaits the pull, so that no message is stranded. */
  async #pull() {
    const { window, api } = this;
    const { config, unacknowledged } = this.#state;
    const isComplete = window.mode === "complete";
    let [batch, maxBytes] = [1, 0];
    if (this.pin) {
      batch = isComplete ? config.max_ack_pending : Math.max(unacknowledged - window.size, 1);
      batch = Math.min(batch, config.max_batch || batch);
      maxBytes = 2 * (api.connection.info?.max_payload ?? 2 ** 20);
    }
    const hasTooMany = window.size > 2 * config.max_ack_pending; // the stream has removed some
    const isFull = isComplete && (window.sizeBytes >= MAX_WINDOW_BYTES || hasTooMany);
    const request = {
      batch,
      max_bytes: isFull ? 1 : maxBytes, // 1 only keeps the pin
      expires: Math.round((window.size || this.pin ? this.#pullMs : PULL_WAIT_MS) * NS_PER_MS),
      group: PRIORITY_GROUP,
      id: this.pin,
    };
    this.#pulledAtMs = now();
    const status = await api.pull(this.#consumer.name, request, (it) =>
      this.#receive(new Message(it)),
    );
    if (!status) return;
    const { code, description } = status;
    if (code === 423 || (code === 400 && this.pin)) {
      this.pin = "";
    } else if (code !== 408 && !/Exceeds MaxBytes|Completed/.test(description)) {
      throw new UnavailableError(description || "the consumer doesn't answer");
    }
    if (isFull && code === 409) await this.#pullAlarm.nap(this.#pullMs);
  }

  /** @param {Message} message */
  #receive(message) {
    const { window, progress } = this;
    const { partitions, stream } = this.#group;
    let entry;
    try {
      entry = this.#toEntry(message);
    } catch (error) {
      window.mode = "draining";
      this.#replica.fail(error);
      return;
    }
    if (!entry.collection) progress.skip(message);
    else progress.deliver(message, partitions.count === 1 ? linkOf(message, stream) : NO_LINK);
    if (!window.size) {
      this.#renewedAtMs = this.#pulledAtMs;
      if (window.consumerSeq >= 0 && window.consumerSeq < message.info.deliverySequence - 1) {
        this.attempts.health.peerSeenAtMs = entry.receivedAtMs;
      }
    }
    this.pin = message.headers?.get("Nats-Pin-Id") ?? "";
    window.receive(entry, this.#pulledAtMs);
    if (entry.state === "done") this.#ackAlarm.set();
    this.#replica.scheduleSoon();
  }

  /**
   * Throws ChangesLostError for an event of other partitions.
   *
   * @param {Message} message
   */
  #toEntry(message) {
    if (!this.#group.partitions.fit(message)) throw this.#group.subjectsChanged();
    const { selection, batchSize } = this.#replica.options;
    const { headers, seq } = message;
    // A large payload is fetched for one call at a time, to bound the memory. The reference to it
    // has the operation and the key.
    const batchLimit = headers?.has("Mnc-Payload") ? 1 : batchSize || 1;
    const change = decodeEvent(message, message.data);
    const collection = headers?.has("Nats-Marker-Reason") ? "" : selection.collectionOf(change);
    const entry = new Entry(message, change, collection, now(), batchLimit);
    const earlier = this.#disowned.get(seq);
    this.#disowned.delete(seq);
    if (!collection || !selection.hasOperation(change)) {
      entry.state = "done";
      entry.key = String(seq);
    } else if (earlier?.state === "done") {
      const isSame = earlier.message.timestampNanos === message.timestampNanos;
      if (isSame && entry.deliveries === earlier.deliveries + 1) entry.state = "done";
    }
    return entry;
  }

  // --- comparing the window with the consumer ----------------------------------------------------

  #needsSync() {
    const hasPinsToShare = this.pin && this.#group.partitions.count > 1;
    const intervalMs = hasPinsToShare ? this.#renewMs : this.#group.intervalMs;
    if (this.#wasInterrupted || now() >= this.#syncedAtMs + intervalMs) return true;
    const isDue = now() >= this.#renewedAtMs + this.#renewMs || this.attempts.needsStandbys();
    return this.window.size > 0 && (isDue || this.window.mode === "collecting");
  }

  async #sync() {
    const { window, attempts } = this;
    const { streamState, partitions, publications } = this.#group;
    const known = partitions.count === 1 ? [...publications.values()] : [];
    const eventSeq = Math.max(0, ...known.map((it) => it.link.previous));
    if (now() >= this.#renewedAtMs + this.#renewMs || this.#wasInterrupted) this.#reportProgress();
    const askedAtMs = this.#renewedAtMs;
    let { state, missing } = await this.#read();
    const isSurprising = window.size && state.consumerSeq !== window.consumerSeq;
    if (isSurprising || (attempts.needsStandbys() && !state.waitingPulls)) {
      await sleep(SECOND_LOOK_MS);
      ({ state, missing } = await this.#read());
    }
    this.#state = state;
    this.#syncedAtMs = now();
    this.progress.observe(state, streamState.lastSeq, eventSeq, this.#wasInterrupted);
    this.#wasInterrupted = false;
    const earlierMode = window.mode;
    window.isPinned = state.isPinned;
    this.#disown(window.confirm(state.consumerSeq, missing, askedAtMs, now()));
    if (earlierMode === "collecting" && window.mode === "complete") attempts.findSuspects(state);
    attempts.observe(state);
    this.#sharePins(state);
    this.api.outage.end();
    this.#replica.updatePhase();
    this.#replica.scheduleSoon();
    this.#ackAlarm.set();
  }

  #reportProgress() {
    const nowMs = (this.#renewedAtMs = now());
    for (const { receivedAtMs, message } of this.window.entries.values()) {
      if (nowMs >= receivedAtMs + this.#renewMs / 2 || !this.window.isLeased(nowMs)) {
        this.api.connection.publish(message.reply, IN_PROGRESS);
      }
    }
  }

  /** Return the consumer's state, and how many of its messages the window lacks. */
  async #read() {
    for (;;) {
      const { size, consumerSeq } = this.window;
      const state = await this.#consumer.read(this.api).catch((error) => {
        if (!hasCode(error, NO_CONSUMER) || ++this.#absences < MAX_ABSENCES) throw error;
        throw workLost(`the consumer ${this.#consumer.name} or its stream was deleted`);
      });
      this.#absences = 0;
      const isCurrent = consumerSeq === this.window.consumerSeq; // a cluster's deliveries can be late
      if (isCurrent) return { state, missing: state.unacknowledged - size };
    }
  }

  /** @param {Entry[]} entries */
  #disown(entries) {
    const started = entries.filter((it) => it.state === "running" || it.state === "done");
    if (!started.length) return;
    this.#disowned = new Map(started.map((it) => [it.seq, it]));
    warn(
      `message ${started[0].seq} of the worker ${this.#group.name} may be handled twice: NATS was ` +
        "unreachable, or the process stalled for longer than the consumer's ack_wait",
    );
  }

  /**
   * Leave this partition to a standby if this replica has more than its share.
   *
   * @param {ConsumerState} state
   */
  #sharePins(state) {
    const { partitions } = this.#replica;
    const share = Math.ceil(partitions.length / (state.waitingPulls + 1));
    const isSettled = this.window.mode === "complete" && !this.attempts.isSlow();
    if (this.pin && isSettled && partitions.filter((it) => it.pin).length > share) {
      this.pin = "";
      this.window.mode = "draining";
      this.attempts.restsUntilMs = now() + MIN_REST_MS;
    }
  }

  // --- answering ---------------------------------------------------------------------------------

  /** @param {Api} api */
  async #acknowledge(api) {
    let entries;
    while (!(entries = this.window.nextAcknowledgements(now())).length) {
      await this.#ackAlarm.nap();
      if (api.signal?.aborted) return;
    }
    await api.answer(entries.map((it) => [it.message.reply, ACK]));
    for (const entry of entries) this.window.remove(entry);
    this.#pullAlarm.set();
    this.#replica.scheduleSoon();
  }

  /** Return the remaining messages, once the handled ones are acknowledged. */
  async #drain() {
    const [window, nowMs] = [this.window, now()];
    const isBusy = this.attempts.running.size || window.nextAcknowledgements(nowMs).length;
    if (isBusy || !window.isLeased(nowMs)) {
      this.#ackAlarm.set();
      return this.#pullAlarm.nap(this.#pullMs);
    }
    const entries = window.clear().sort((a, b) => a.seq - b.seq);
    this.#returnedSeq = entries[0].seq;
    const unhandled = window.isPinned && entries.find((it) => it.state !== "done");
    if (unhandled) this.#replica.spawn(this.#replica.losses.checkReturned(unhandled.message));
    const rejection = (/** @type {Entry} */ entry) => {
      // A delay would keep the next replica's window from getting complete.
      const delayMs = window.isPinned ? 0 : entry.retryAtMs - nowMs;
      return delayMs > 0 ? `${NAK} {"delay":${Math.round(delayMs * NS_PER_MS)}}` : NAK;
    };
    await this.api.answer(entries.map((it) => [it.message.reply, rejection(it)]));
  }

  /** Store the progress, because a purge or an expiry also changes the consumer's state. */
  async #leaveNote() {
    const api = this.#group.newApi(AbortSignal.timeout(FAREWELL_MS));
    const { lastSeq } = await api.streamState();
    const state = await this.#consumer.read(api);
    this.progress.observe(state, lastSeq);
    // The ack floor of a quiet partition can be far older than its unacknowledged messages.
    const oldestSeq = Math.max(state.acknowledgedSeq + 1, this.#returnedSeq);
    const note = this.progress.toNote(state.unacknowledged ? oldestSeq : 0);
    await this.#consumer.note(api, PROGRESS_NOTE, note);
  }
}
