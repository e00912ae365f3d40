// Fills one partition's window from its consumer, keeps the lease, and acknowledges.
//
// One task pulls and reads the consumer's state in turn, so that no delivery is in flight while the
// two are compared. A second task sends the acknowledgements.

import { setTimeout as sleep } from "node:timers/promises";
import { linkOf } from "../audit.mjs";
import { decodeEvent } from "../decoding.mjs";
import { Message, NO_LINK, NS_PER_MS, replyFor } from "../delivery.mjs";
import { NO_CONSUMER, UnavailableError, hasCode, warn } from "../errors.mjs";
import { covers } from "../names.mjs";
import { PULL_WAIT_MS, PullInbox, statusListeners } from "../session.mjs";
import { isRedundant } from "../subsets.mjs";
import { Attempts } from "./attempts.mjs";
import { needsNote } from "./barrier.mjs";
import { PRIORITY_GROUP, ReplacedError } from "./consumer.mjs";
import { Entry, inStreamOrder } from "./entry.mjs";
import { HANDOVER_NOTE, inherit, toNote } from "./handover.mjs";
import { PROGRESS_NOTE } from "./progress.mjs";
import { inheritReport, leaveReport } from "./reporting.mjs";
import { Alarm, now } from "./waiting.mjs";
import { Window } from "./window.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Progress } from "./progress.mjs" */
/** @import { Replica } from "./replica.mjs" */
/** @import { Reading } from "./window.mjs" */

const [ACK, NAK, IN_PROGRESS] = ["+ACK", "-NAK", "+WPI"];
const MAX_WINDOW_BYTES = 64 * 2 ** 20;
/** A consumer counts as deleted once it is missing so often in a row: a restart can hide it. */
const MAX_ABSENCES = 8;
const HANDOVER_NOTE_MS = 2000;
const FAREWELL_MS = 8000;
const SHORTEST_PULL_MS = 40;

/** One replica's side of one consumer. */
export class Partition {
  #pullAlarm = new Alarm();
  #ackAlarm = new Alarm();
  #beganAtMs = now();
  #pulledAtMs = 0;
  #renewedAtMs = 0;
  #syncedAtMs = 0;
  /** The last sync before the shutdown. Without a pin, a paused replica doesn't pull. */
  #heldAtMs = 0;
  #wasInterrupted = true;
  #absences = 0;
  /** @type {Message | undefined} */
  #lastMessage;
  /** The oldest of the messages that were last returned to JetStream. */
  #returnedSeq = 0;
  #isRecalling = false;
  #replica;
  #group;
  #number;
  #standbys;
  #inbox;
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
    this.#number = number;
    this.consumer = group.consumers[number];
    this.state = state;
    this.#renewMs = group.ackWaitMs / 5;
    this.#pullMs = Math.min(PULL_WAIT_MS, this.#renewMs);
    this.progress = progress;
    this.window = new Window(group.ackWaitMs, { isKeyed: options.concurrency > 1 });
    this.window.interrupt();
    this.attempts = new Attempts(replica, number, this.window, () => this.wake());
    this.#standbys = this.attempts.standbys;
    this.#inbox = new PullInbox(group.connection, (reply) => {
      try {
        this.#receive(new Message(reply));
      } catch (error) {
        this.window.drain();
        replica.fail(error);
      }
    });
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
      this.window.drain();
      listeners.delete(onStatus);
      this.#inbox.close();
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
    const busyAtMs = Math.max(this.attempts.endedAtMs, this.#pulledAtMs, this.#heldAtMs);
    const isEmpty = !this.window.size && !this.#mayGetLateDeliveries();
    return isEmpty || now() > busyAtMs + this.#group.ackWaitMs;
  }

  /** In a cluster, a pull can end before its messages arrive. */
  #mayGetLateDeliveries() {
    return !!this.window.pin && this.#pulledAtMs > this.#syncedAtMs && !this.#wasInterrupted;
  }

  async #step() {
    const { window } = this;
    if (this.#needsSync()) await this.#sync();
    if (this.#replica.stopping.aborted) {
      this.#replica.schedule(); // returning the last pull's message would count as an attempt
      window.drain();
    }
    if (window.mode === "draining" && window.size) await this.#drain();
    else if (this.#wantsMessages()) await this.#pull();
    else if (!this.#isFinished()) await this.#pullAlarm.nap(this.#pullMs);
    // A new leader dates a message by its publication unless it has had a progress report.
    const slow = this.attempts.slowCalls(this.#pullMs / 2).at(0)?.batch[0];
    if (slow && window.holds(slow) && slow.receivedAtMs > this.#renewedAtMs) {
      this.api.connection.publish(slow.message.reply, IN_PROGRESS);
    }
    this.attempts.warnIfSlow();
  }

  // --- pulling -----------------------------------------------------------------------------------

  #wantsMessages() {
    if (this.window.size) return this.window.isPinned;
    const isBusy = this.attempts.running.size || this.progress.suspectedLosses.length;
    return !(this.#standbys.haveTurn || isBusy || this.#replica.stopping.aborted);
  }

  /** Pull for a fifth of this replica's age, so that the worker of a test stops quickly. */
  #nextPullMs() {
    const ageMs = now() - this.#beganAtMs;
    return Math.min(Math.max(ageMs / 5, SHORTEST_PULL_MS), this.#pullMs);
  }

  /** Wait up to a second. A shutdown awaits the pull, so that no message is stranded. */
  async #pull() {
    const { window, api } = this;
    const { config, unacknowledged } = this.state;
    const isComplete = window.mode === "complete";
    let [batch, maxBytes] = [1, 0];
    if (window.pin) {
      const missing = unacknowledged - window.size;
      batch = window.mode === "collecting" ? Math.max(missing, 1) : config.max_ack_pending;
      batch = Math.min(batch, config.max_batch || batch);
      maxBytes = 2 * (api.connection.info?.max_payload ?? 2 ** 20);
    }
    const hasTooMany = window.size > 2 * config.max_ack_pending; // the stream has removed some
    const isFull = isComplete && (window.sizeBytes >= MAX_WINDOW_BYTES || hasTooMany);
    const request = {
      batch,
      max_bytes: isFull ? 1 : maxBytes, // 1 only keeps the pin
      expires: Math.round(this.#nextPullMs() * NS_PER_MS),
      group: PRIORITY_GROUP,
      id: window.pin,
    };
    this.#pulledAtMs = now();
    window.notePull(this.#pulledAtMs);
    this.#standbys.ownPulls = 1;
    const status = await api
      .pull(this.consumer.name, request, this.#inbox)
      .finally(() => (this.#standbys.ownPulls = 0));
    if (!status) return;
    const { code, description } = status;
    if (code === 423 || (code === 400 && window.pin)) {
      window.losePin();
    } else if (code !== 408 && !/Exceeds MaxBytes|Completed/.test(description)) {
      throw new UnavailableError(description || "the consumer doesn't answer");
    }
    if (isFull && code === 409) await this.#pullAlarm.nap(this.#pullMs);
  }

  /** @param {Message} message */
  #receive(message) {
    const { window, progress } = this;
    const { partitions, stream } = this.#group;
    const entry = this.#toEntry(message);
    if (!entry.collection) progress.skip(message);
    else progress.deliver(message, partitions.count === 1 ? linkOf(message, stream) : NO_LINK);
    this.#lastMessage = message;
    this.attempts.skipIfListed(entry);
    window.receive(entry);
    if (!this.#standbys.ownPulls) this.#pullAlarm.set(); // a late delivery
    if (window.isPinned && this.#standbys.haveTurn) window.drain();
    if (entry.state === "done" || entry.boundary) this.#ackAlarm.set(); // it may supersede an end
    this.#replica.scheduleSoon();
  }

  /**
   * Throws ChangesLostError for an event of other partitions.
   *
   * @param {Message} message
   */
  #toEntry(message) {
    const { partitions } = this.#group;
    if (!this.#group.admits(message)) throw this.#group.subjectsChanged();
    const { selection, batchSize } = this.#replica.options;
    const { headers, seq } = message;
    // A large payload is fetched for one call at a time, to bound the memory. The reference to it
    // has the operation and the key.
    const maxBatch = headers?.has("Mnc-Payload") ? 1 : batchSize || 1;
    const change = decodeEvent(message, message.data);
    const isOther = headers?.has("Nats-Marker-Reason") || this.#group.isForeign(change);
    const collection = isOther ? "" : selection.collectionOf(change);
    const entry = new Entry(message, change, collection, now(), maxBatch);
    entry.isShared = partitions.count > 1 && covers(partitions.drops, message.subject);
    if (!collection || !selection.hasOperation(change) || isRedundant(headers)) {
      entry.state = "done";
      entry.key = String(seq);
    } else if (entry.key) this.#replica.ordering.setKey(entry, this.#group.lacksKey(message));
    return entry;
  }

  // --- comparing the window with the consumer ----------------------------------------------------

  #needsSync() {
    const { window } = this;
    if (this.#needsRenewal() || (window.size && window.mode === "collecting")) return true;
    if (this.#replica.stopping.aborted || (window.size && window.mode === "draining")) {
      return this.#mayGetLateDeliveries();
    }
    const hasLostPin = window.isPinned && !window.pin;
    return window.size > 0 && (hasLostPin || !window.mayStart(now()));
  }

  #needsRenewal() {
    const isDue = now() >= this.#renewedAtMs + Math.min(this.#renewMs, this.#group.intervalMs);
    return isDue || this.#wasInterrupted || !this.window.isLeased(now());
  }

  async #sync() {
    const { window } = this;
    const { endSeq, eventSeq } = this.#group.ends();
    if (this.#needsRenewal()) this.#reportProgress();
    let reading, pauses;
    for (;;) {
      const { consumerSeq } = window;
      reading = await this.#read();
      // A late delivery outdates the reading, so nothing may be awaited between here and #confirm.
      if (consumerSeq !== window.consumerSeq) continue;
      pauses ??= reading.state.pin === window.pin ? [0.1, 0.4] : [0.1];
      const share = pauses.shift();
      if (!share || !window.lacksDeliveries(reading)) break;
      await sleep(share * this.#pullMs);
    }
    this.progress.observe(reading.state, endSeq, eventSeq, this.#wasInterrupted);
    const recalled = this.#confirm(reading);
    if (recalled.length) {
      if (window.mode === "reclaiming") this.#replica.spawn(this.#recallDuringPull(recalled));
      else await this.#recall(this.api, recalled);
    }
    await this.#replica.sharing.balance(this);
    this.api.outage.end();
    this.#replica.updatePhase();
    this.#replica.scheduleSoon();
    this.#ackAlarm.set();
  }

  #reportProgress() {
    this.#renewedAtMs = now();
    for (const { message } of this.window.entries.values()) {
      this.api.connection.publish(message.reply, IN_PROGRESS);
    }
  }

  /** @returns {Promise<Reading>} */
  async #read() {
    const [held, askedAtMs, reportedAtMs] = [this.window.size, now(), this.#renewedAtMs];
    const state = await this.consumer.read(this.api).catch((error) => {
      if (!hasCode(error, NO_CONSUMER) || ++this.#absences < MAX_ABSENCES) throw error;
      throw new ReplacedError();
    });
    this.#absences = 0;
    return { state, missing: state.unacknowledged - held, askedAtMs, reportedAtMs };
  }

  /**
   * Apply a reading, and return the stream sequence numbers to recall.
   *
   * @param {Reading} reading
   */
  #confirm(reading) {
    const { window, attempts } = this;
    const state = (this.state = reading.state);
    if (state.isRestarting) this.#replica.rejoin();
    this.#syncedAtMs = now();
    if (!this.#replica.stopping.aborted) this.#heldAtMs = this.#syncedAtMs;
    this.#wasInterrupted = false;
    const earlierMode = window.mode;
    const { disowned, recalled } = window.confirm(reading, this.#syncedAtMs);
    if (disowned.length) {
      warn(
        `message ${disowned[0].seq} of the worker ${this.#group.name} may be handled twice: NATS was ` +
          "unreachable, or the process stalled for longer than the consumer's ack_wait",
      );
    }
    if (earlierMode === "collecting") inherit(window, state.metadata);
    if (earlierMode === "collecting" && window.mode === "complete") {
      inheritReport(this.#replica, this.#number, state);
      attempts.findSuspects(state);
    }
    attempts.dropSkipped(state);
    this.#standbys.observe(state);
    return recalled;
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
    for (const entry of entries) {
      this.window.remove(entry);
      if (needsNote(this.window, entry)) this.#replica.spawn(this.attempts.noteBoundary(entry));
    }
    this.#pullAlarm.set();
    this.#replica.scheduleSoon();
  }

  /**
   * Reject messages that this replica hasn't received. JetStream ignores other numbers.
   *
   * @param {Api} api
   * @param {number[]} seqs At least one.
   */
  async #recall(api, seqs) {
    const [model, { consumerSeq }] = [this.#lastMessage, this.state];
    if (model) await api.answer(seqs.map((seq) => [replyFor(model, seq, consumerSeq), NAK]));
  }

  /**
   * Recall twice: JetStream serves pulls in turn, and the other replica's comes first.
   *
   * @param {number[]} seqs
   */
  async #recallDuringPull(seqs) {
    if (this.#isRecalling) return;
    this.#isRecalling = true;
    const [window, api] = [this.window, this.#group.newApi(this.#replica.stopping)];
    try {
      for (let round = 0; round < 2; round++) {
        await sleep(this.#pullMs / 4);
        if (window.mode === "reclaiming" && window.isLeased(now())) await this.#recall(api, seqs);
      }
    } catch (error) {
      if (!(error instanceof UnavailableError)) throw error; // the next comparison tries again
    } finally {
      this.#isRecalling = false;
    }
  }

  /** Return the remaining messages, once the handled ones are acknowledged. */
  async #drain() {
    const { window, attempts } = this;
    const nowMs = now();
    if (window.isPinned && !attempts.mayHang()) this.#standbys.postponeTurn();
    const isLeaving = this.#replica.stopping.aborted || this.#standbys.haveTurn;
    if (!isLeaving && attempts.slowCalls().length && window.reclaim(nowMs)) return;
    if (attempts.running.size || window.nextAcknowledgements(nowMs).length) {
      this.#ackAlarm.set();
      await this.#pullAlarm.nap(this.#pullMs);
    } else if (window.isLeased(nowMs)) {
      if (window.isPinned || !window.list().some((it) => it.retryAtMs)) await this.#noteHandover();
      if (!window.isLeased(now())) await this.#sync();
      const isDraining = window.size && window.mode === "draining";
      if (isDraining && window.isLeased(now())) await this.#returnMessages();
    }
  }

  /** Don't wait long: without the note, the handover only counts as an attempt. */
  async #noteHandover() {
    const text = (/** @type {ConsumerState} */ state) => {
      const nowMs = this.#replica.stopping.aborted ? Infinity : now();
      return toNote(this.window.list(), state.metadata, state.acknowledgedSeq, nowMs);
    };
    const write = (/** @type {Api} */ api) => this.consumer.note(api, HANDOVER_NOTE, text);
    await this.#group.retry(write, AbortSignal.timeout(HANDOVER_NOTE_MS)).catch(() => {});
  }

  async #returnMessages() {
    const [window, nowMs] = [this.window, now()];
    const entries = inStreamOrder(window.clear());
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
    const state = await this.consumer.read(api);
    this.progress.observe(state, lastSeq);
    // The ack floor of a quiet partition can be far older than its unacknowledged messages.
    const oldestSeq = Math.max(state.acknowledgedSeq + 1, this.#returnedSeq);
    const note = this.progress.toNote(state.unacknowledged ? oldestSeq : 0);
    await this.consumer.note(api, PROGRESS_NOTE, () => note);
    await leaveReport(this.#replica, this.#number, state, api);
  }
}
