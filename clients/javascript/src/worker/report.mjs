// Decides what a replica reports to operators, in the note `mnc.report`. Pure.
//
// A consumer's counters don't say which changes of a window fail. The note states four facts, and
// leaves it to the operator whether the changes or their destination are at fault:
//
// 1. A change is *failing* from 15 seconds after it has first failed alone, until it is settled.
// 2. It is *overtaken* if another call has succeeded between two of its failures.
// 3. The replica is *idle* if no call has succeeded for 15 seconds. *All calls fail* if two documents
//    that aren't overtaken have also failed since the last success.
// 4. It is *rate limited* once its pauses span 15 seconds, and until it has had none for as long.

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
 * @property {number} ackFloorSeq
 * @property {number} unacknowledged
 * @property {string} pin
 * @property {number} ownDelivery The number of the last delivery to this replica.
 * @property {string} ownPin
 * @property {{has(seq: number): boolean} | null} held The unacknowledged messages, if this replica
 *   has them all.
 * @property {[number, number] | null} slow The first message and the size of the oldest call that
 *   has outlasted `slowMs`.
 * @property {string} barrier The operation of the oldest change that no other may pass, or "".
 */

/**
 * @typedef {object} Failure
 * @property {number} partition
 * @property {number} dueAtMs
 * @property {number} successes The replica's successes before the change's latest failure;
 *   infinite if that was elsewhere.
 * @property {string} errorType
 * @property {boolean} isOvertaken
 */

/** @param {string} name */
const toWord = (name) => name.replace(/[^\w.]/g, "").slice(0, MAX_TYPE_LENGTH);

/** What one replica knows about the calls of all its partitions. */
export class Report {
  /** @type {Map<number, Failure>} */
  #failures = new Map();
  #successes = 0;
  #idleFromMs = -Infinity;
  #hasEnded = false;
  #giveUpError = "";
  #limitedFromMs = -Infinity;
  #limitedUntilMs = -Infinity;
  /** @type {Set<string>} */
  #failedKeys = new Set();
  /** @type {Map<number, number>} By partition, since its last note. */
  #givenUp = new Map();
  /** @type {Map<number, number>} */
  #writtenAtMs = new Map();
  #limitS;
  #lastingMs;

  /**
   * @param {number} ackWaitMs
   * @param {number} limitMs How long a change may wait for its batch and for its call.
   */
  constructor(ackWaitMs, limitMs) {
    this.intervalMs = Math.min(ackWaitMs, RENEW_MS) / 6;
    this.#lastingMs = 3 * this.intervalMs;
    this.slowMs = Math.max(ackWaitMs, limitMs);
    this.#limitS = limitMs > MIN_LIMIT_MS && limitMs < Infinity ? Math.ceil(limitMs / 1000) : 0;
  }

  /** @param {number} nowMs */
  #allFail(nowMs) {
    return this.#failedKeys.size > 1 && (this.#hasEnded || nowMs >= this.#idleFromMs);
  }

  /**
   * @param {number[]} seqs
   * @param {number} nowMs
   */
  succeed(seqs, nowMs) {
    for (const seq of seqs) this.#failures.delete(seq);
    if (this.#allFail(nowMs)) {
      for (const it of this.#failures.values()) it.isOvertaken = false; // that was before the outage
    }
    this.#idleFromMs = nowMs + this.#lastingMs;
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
    const isOvertaken = !!earlier && (earlier.isOvertaken || earlier.successes < successes);
    this.#failures.set(seq, {
      partition,
      dueAtMs: earlier?.dueAtMs ?? nowMs + this.#lastingMs,
      successes,
      errorType: toWord(errorType) || "Error",
      isOvertaken,
    });
    if (!isOvertaken && this.#failedKeys.size < 2) this.#failedKeys.add(key);
  }

  /**
   * Count a failure that is known to be the change's own, as if it had been overtaken.
   *
   * @param {number} partition
   * @param {number} seq
   * @param {number} nowMs
   */
  failPermanently(partition, seq, nowMs) {
    this.#failures.set(seq, {
      partition,
      dueAtMs: nowMs + this.#lastingMs,
      successes: this.#successes,
      errorType: "PermanentError",
      isOvertaken: true,
    });
  }

  /**
   * Count a pause for a rate limit.
   *
   * @param {number} untilMs
   * @param {number} nowMs
   */
  limitRate(untilMs, nowMs) {
    if (nowMs >= this.#limitedUntilMs + this.#lastingMs) this.#limitedFromMs = nowMs;
    this.#limitedUntilMs = untilMs;
  }

  /** @param {number} nowMs */
  #isRateLimited(nowMs) {
    const isLasting = this.#limitedUntilMs >= this.#limitedFromMs + this.#lastingMs;
    return isLasting && nowMs < this.#limitedUntilMs + this.#lastingMs;
  }

  /**
   * Keep counting the changes that the previous replica has reported.
   *
   * @param {number} partition
   * @param {number[]} failedSeqs
   * @param {string} note
   */
  inherit(partition, failedSeqs, note) {
    const words = [...note.matchAll(/\bw?(\d+)=(\S+)/g)];
    const listed = new Map(words.map(([, seq, type]) => [Number(seq), type]));
    const inherited = { partition, dueAtMs: -Infinity, successes: Infinity, isOvertaken: false };
    for (const seq of failedSeqs) {
      if (!this.#failures.has(seq) && (listed.has(seq) || note.includes(" more="))) {
        this.#failures.set(seq, { ...inherited, errorType: listed.get(seq) ?? "unknown" });
      }
    }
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
   * @param {string} giveUpError The type of what `onGiveUp` has thrown, or "".
   */
  endWith(seq, giveUpError) {
    this.#hasEnded = true;
    this.#giveUpError = toWord(giveUpError);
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
    if (!trouble.length) {
      const isTakingOver = view.pin && view.unacknowledged && !view.held;
      return isTakingOver && !this.#givenUp.has(view.partition) ? view.note : words.join(" ");
    }
    const text = [...words, ...trouble, `pin=${view.pin}`, "at="].join(" ");
    const isRecent = nowMs < (this.#writtenAtMs.get(view.partition) ?? -Infinity) + RENEW_MS;
    if (isRecent && view.note.startsWith(text)) return view.note;
    return `${text}${view.serverTime} deliveries=${view.deliveries}`;
  }

  /** @param {View} view */
  #forgetSettled({ partition, ackFloorSeq, held }) {
    for (const [seq, failure] of this.#failures) {
      const isSettled = seq <= ackFloorSeq || (held && !held.has(seq));
      if (failure.partition === partition && isSettled) this.#failures.delete(seq);
    }
  }

  /**
   * @param {View} view
   * @param {number} nowMs
   */
  #trouble({ partition, unacknowledged, held, slow, barrier }, nowMs) {
    const due = [...this.#failures].filter(([, it]) => it.dueAtMs <= nowMs);
    const own = due.filter(([, it]) => it.partition === partition).sort(([a], [b]) => a - b);
    const words = own.length ? this.#failing(own, nowMs) : [];
    if (slow) words.push(`slow=${slow[0]} batch=${slow[1]}`);
    if (this.#isRateLimited(nowMs) && unacknowledged && held) words.push("rate_limited=1");
    if (barrier && (due.length || slow)) words.push(`barrier=${toWord(barrier)}`);
    return words;
  }

  /**
   * @param {[number, Failure][]} failing
   * @param {number} nowMs
   */
  #failing(failing, nowMs) {
    const isIdle = nowMs >= this.#idleFromMs;
    const words = [];
    let unsureSeq = 0;
    for (const [seq, failure] of failing.slice(0, MAX_LISTED)) {
      const isCurrent = failure.successes === this.#successes && (isIdle || this.#hasEnded);
      words.push(`${failure.isOvertaken || isCurrent ? "" : "w"}${seq}=${failure.errorType}`);
      if (isCurrent && !failure.isOvertaken) unsureSeq = seq;
    }
    if (failing.length > MAX_LISTED) words.push(`more=${failing.length - MAX_LISTED}`);
    if (this.#allFail(nowMs)) words.push("all_fail=1");
    else if (unsureSeq) words.push(`unsure=${unsureSeq}`);
    if (this.#giveUpError) words.push(`on_give_up=${this.#giveUpError}`);
    return [...words, `idle=${Number(isIdle)}`];
  }
}
