// Decides what a replica reports to operators, in the note `mnc.report`. Pure.
//
// A consumer's counters don't say which change of a window fails, or whether the change is to blame.
// `mnc workers skip` trusts this note, so it follows three rules:
//
// 1. A change is *failing* once it has failed alone for 15 seconds, or has ended the worker.
// 2. Another call's success excuses a change, because an outage may have ended. If the change then
//    fails again, it is *blamed*, and only the end of an outage excuses it.
// 3. *All calls fail* if two documents that aren't blamed have failed since the last success.

export const REPORT_NOTE = "mnc.report";
const RENEW_MS = 30_000;
/** `mnc` waits for a minute anyway, so a shorter time limit isn't worth a write. */
const MIN_LIMIT_MS = 30_000;
const [MAX_LISTED, MAX_TYPE_LENGTH] = [50, 40];

/**
 * One partition, as its consumer and this replica see it.
 *
 * @typedef {object} View
 * @property {number} partition
 * @property {string} note
 * @property {string} serverTime
 * @property {number} deliveries
 * @property {number} floorSeq
 * @property {number} unacknowledged
 * @property {string} pin
 * @property {number} ownDelivery The number of the last delivery to this replica.
 * @property {string} ownPin
 * @property {{has(seq: number): boolean} | null} held The unacknowledged messages, if this replica
 *   has them all.
 * @property {[number, number] | null} slow The first message and the size of the oldest call that
 *   has outlasted `slowMs`.
 */

/**
 * @typedef {object} Failure
 * @property {number} partition
 * @property {number} dueAtMs
 * @property {number} successes The replica's successes before the change's latest failure.
 * @property {string} errorType
 * @property {boolean} isBlamed
 */

/** What one replica knows about the calls of all its partitions. */
export class Report {
  /** @type {Map<number, Failure>} */
  #failures = new Map();
  #successes = 0;
  /** @type {Set<string>} */
  #failedKeys = new Set();
  /** @type {Map<number, number>} By partition, since its last note. */
  #givenUp = new Map();
  /** @type {Map<number, number>} */
  #writtenAtMs = new Map();
  #limitS;

  /**
   * @param {number} ackWaitMs
   * @param {number} limitMs How long a change may wait for its batch and for its call.
   */
  constructor(ackWaitMs, limitMs) {
    this.intervalMs = Math.min(ackWaitMs, RENEW_MS) / 6;
    this.slowMs = Math.max(ackWaitMs, limitMs);
    this.#limitS = limitMs > MIN_LIMIT_MS && limitMs < Infinity ? Math.ceil(limitMs / 1000) : 0;
  }

  get #allFail() {
    return this.#failedKeys.size > 1;
  }

  /** @param {number[]} seqs */
  succeed(seqs) {
    for (const seq of seqs) this.#failures.delete(seq);
    if (this.#allFail) for (const failure of this.#failures.values()) failure.isBlamed = false;
    this.#successes++;
    this.#failedKeys.clear();
  }

  /**
   * Count the failure of a change that has run alone.
   *
   * @param {number} partition
   * @param {number} seq
   * @param {string} key
   * @param {string} errorType
   * @param {number} nowMs
   */
  fail(partition, seq, key, errorType, nowMs) {
    const [earlier, successes] = [this.#failures.get(seq), this.#successes];
    const isBlamed = !!earlier && (earlier.isBlamed || earlier.successes < successes);
    this.#failures.set(seq, {
      partition,
      dueAtMs: earlier?.dueAtMs ?? nowMs + 3 * this.intervalMs,
      successes,
      errorType: errorType.replace(/[^\w.]/g, "").slice(0, MAX_TYPE_LENGTH) || "Error",
      isBlamed,
    });
    if (!isBlamed && !this.#allFail) this.#failedKeys.add(key);
  }

  /**
   * @param {number} partition
   * @param {number} seq
   */
  giveUp(partition, seq) {
    this.#failures.delete(seq);
    this.#givenUp.set(partition, (this.#givenUp.get(partition) ?? 0) + 1);
  }

  /**
   * Report a failed change at once, because it ends the worker.
   *
   * @param {number} seq
   */
  endWith(seq) {
    const failure = this.#failures.get(seq);
    if (failure) failure.dueAtMs = -Infinity;
  }

  /**
   * Make the next note count the deliveries again, so that it outlasts this replica.
   *
   * @param {number} partition
   */
  renew(partition) {
    this.#writtenAtMs.delete(partition);
  }

  /**
   * @param {View} view
   * @param {number} nowMs
   */
  isDue(view, nowMs) {
    return this.#compose(view, nowMs) !== view.note;
  }

  /**
   * Return the note to store. If the write fails, its given-up changes stay uncounted.
   *
   * @param {View} view
   * @param {number} nowMs
   */
  takeNote(view, nowMs) {
    const note = this.#compose(view, nowMs);
    if (note !== view.note) {
      this.#givenUp.delete(view.partition);
      this.#writtenAtMs.set(view.partition, nowMs);
    }
    return note;
  }

  /**
   * @param {View} view
   * @param {number} nowMs
   */
  #compose(view, nowMs) {
    this.#forgetSettled(view);
    let givenUp = this.#givenUp.get(view.partition) ?? 0;
    // An update replaces all notes, so stay out of the way of the replica that has the changes.
    const isOwner = view.ownDelivery >= view.deliveries || (view.pin && view.pin === view.ownPin);
    if (!(isOwner || (givenUp && !view.unacknowledged))) return view.note;
    givenUp += Number(/given_up=(\d{1,15})/.exec(view.note)?.[1] ?? 0);
    const words = this.#limitS ? [`limit=${this.#limitS}`] : [];
    if (givenUp) words.push(`given_up=${givenUp}`);
    const trouble = this.#trouble(view, nowMs);
    if (!trouble.length) return words.join(" ");
    const text = [...words, ...trouble, `pin=${view.pin}`, "at="].join(" ");
    const isRecent = nowMs < (this.#writtenAtMs.get(view.partition) ?? -Infinity) + RENEW_MS;
    if (isRecent && view.note.startsWith(text)) return view.note;
    return `${text}${view.serverTime} deliveries=${view.deliveries}`;
  }

  /** @param {View} view */
  #forgetSettled({ partition, floorSeq, held }) {
    for (const [seq, failure] of this.#failures) {
      const isSettled = seq <= floorSeq || (held && !held.has(seq));
      if (failure.partition === partition && isSettled) this.#failures.delete(seq);
    }
  }

  /**
   * @param {View} view
   * @param {number} nowMs
   */
  #trouble({ partition, slow }, nowMs) {
    const failing = [...this.#failures]
      .filter(([, it]) => it.partition === partition && it.dueAtMs <= nowMs)
      .filter(([, it]) => it.isBlamed || it.successes === this.#successes)
      .sort(([a], [b]) => a - b);
    const words = failing.slice(0, MAX_LISTED).map(([seq, it]) => `${seq}=${it.errorType}`);
    if (failing.length > MAX_LISTED) words.push(`more=${failing.length - MAX_LISTED}`);
    const unsure = failing.filter(([, it]) => !it.isBlamed).at(-1);
    if (failing.length && this.#allFail) words.push("all_fail=1");
    else if (unsure) words.push(`unsure=${unsure[0]}`);
    if (slow) words.push(`slow=${slow[0]} batch=${slow[1]}`);
    return words;
  }
}

/**
 * Name the type of a thrown value. Node's network errors are plain Errors with a code.
 *
 * @param {any} error
 */
export function errorType(error) {
  if (!(error instanceof Error)) return typeof error;
  const { code, cause } = /** @type {any} */ (error);
  const system = [code, cause?.code].find((it) => typeof it === "string" && /^E[A-Z_]+$/.test(it));
  return String(system ?? (error instanceof DOMException ? error.name : error.constructor.name));
}
