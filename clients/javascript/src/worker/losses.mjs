// Checks whether suspected gaps are real, and reports the changes that a worker has missed.

import { linkOf } from "../audit.mjs";
import { NO_LINK, toMs } from "../delivery.mjs";
import { warn, workLost } from "../errors.mjs";
import { toName } from "../names.mjs";
import { findPublication } from "../publication.mjs";
import { firstAfter } from "./group.mjs";
import { Alarm, now, unless } from "./waiting.mjs";

/** @import { Link, Message } from "../delivery.mjs" */
/** @import { Api } from "../session.mjs" */
/** @import { SuspectedLoss, Progress } from "./progress.mjs" */
/** @import { Replica } from "./replica.mjs" */

const CHECK_MS = 10_000;
/** A worker that retention has overtaken finds a new gap with every change. */
const LOG_EVERY_MS = 10_000;

/** Checks the suspected losses of all partitions. A partition with one starts no handler. */
export class LossWatch {
  /** Set it when a loss is suspected, and at a shutdown. */
  alarm = new Alarm();
  /** @type {Map<string, number>} Each collection's last missed event: checks can share a loss. */
  #reported = new Map();
  #tailReportedAtMs = 0;
  #loggedAtMs = -Infinity;
  #replica;

  /** @param {Replica} replica */
  constructor(replica) {
    this.#replica = replica;
  }

  /**
   * Throws what `onLost` throws. The next start then suspects that loss again.
   *
   * @param {Progress[]} partitions
   */
  async run(partitions) {
    const { group, stopping } = this.#replica;
    let lookedAtMs = now();
    while (!stopping.aborted) {
      const suspected = partitions.find((it) => it.suspectedLosses.length)?.suspectedLosses[0];
      if (suspected) {
        await this.#resolve(suspected);
        for (const progress of partitions) progress.dismiss(suspected);
        this.#replica.resume();
      } else if (now() >= lookedAtMs + group.intervalMs) {
        lookedAtMs = now();
        await this.#checkSlowest(partitions);
      } else {
        await this.alarm.nap(group.intervalMs);
      }
    }
  }

  /**
   * Look for a limit that removes events as fast as they arrive: no backlog shrinks then.
   *
   * @param {Progress[]} partitions
   */
  async #checkSlowest(partitions) {
    const [slowest] = partitions.filter((it) => it.backlog).sort((a, b) => a.seq - b.seq);
    if (!slowest) return;
    const [{ group }, { seq }] = [this.#replica, slowest];
    const consumer = group.consumers[partitions.indexOf(slowest)];
    const { undelivered, deliveredSeq } = await group.retry((api) => consumer.read(api));
    const stream = await group.retry((api) => api.streamState());
    const reachedSeq = Math.max(seq, deliveredSeq);
    // The check needs consumers, so skip it far from the limits. Markers don't expire, so the
    // stream's first message says nothing about the limit on age.
    const isOld = partitions
      .filter((it) => it.backlog && it.lastStoredNs)
      .some((it) => stream.nowMs - toMs(it.lastStoredNs) >= stream.maxAgeMs / 2);
    if (undelivered && (isOld || stream.firstSeq > reachedSeq)) {
      await this.#resolve({ kind: "gap", seq: reachedSeq });
    }
  }

  /** @param {SuspectedLoss} suspected */
  async #resolve(suspected) {
    const { group } = this.#replica;
    if (group.streamState.removesSingleMessages) return; // then gaps are normal
    const problem = await group.retry(async (api) => {
      if (suspected.kind === "link") return this.#describeGap(suspected.link, suspected.seq);
      if (suspected.kind === "tail") return this.#checkTail(api, suspected);
      return this.#checkGap(api, suspected);
    });
    if (problem) await this.report(problem);
  }

  /**
   * Report if a replica has given back messages that the stream has removed meanwhile.
   *
   * @param {Message} oldest
   */
  async checkReturned({ subject, seq }) {
    const { group } = this.#replica;
    if (group.streamState.removesSingleMessages) return;
    const deadline = AbortSignal.timeout(CHECK_MS); // an outage must not hold up a shutdown
    const finding = group.retry((api) => firstAfter(api, subject, seq - 1), deadline);
    const found = await unless(deadline, finding);
    if (found === undefined || found?.seq === seq) return;
    await this.report(`events from sequence ${seq} on were removed unhandled`);
  }

  /**
   * Throws what `onLost` throws.
   *
   * @param {string} problem
   */
  async report(problem) {
    const { calls, group, state } = this.#replica;
    const loss = workLost(`the worker ${group.name} may have missed changes: ${problem}`);
    state.losses++;
    if (now() >= this.#loggedAtMs + LOG_EVERY_MS) {
      this.#loggedAtMs = now();
      warn(String(loss));
    }
    const failure = await calls.onLost(loss);
    if (failure) throw failure.error;
  }

  /**
   * @param {Link} link
   * @param {number} seq
   */
  #describeGap({ events, previous }, seq) {
    if (previous <= (this.#reported.get(events) ?? 0)) return "";
    this.#reported.set(events, previous);
    return `events on ${events} were removed between sequence ${seq + 1} and ${previous}`;
  }

  /**
   * @param {Api} api
   * @param {SuspectedLoss} suspected
   */
  async #checkGap(api, { kind, seq }) {
    const { group, options } = this.#replica;
    const ignoredUntilSeq = kind === "backlog" ? seq : Math.max(seq, group.preexistingSeq);
    const links = [];
    for (const name of options.selection.names) links.push(await linkAfter(api, name, seq));
    const state = await api.streamState();
    const hasLinks = !options.selection.hasGlobs && links.every((it) => it.events);
    if (!hasLinks && (kind === "backlog" || !state.hasMarkers)) {
      links.push({ events: `${group.stream}.>`, previous: state.firstSeq - 1 });
    }
    const gaps = links.filter((it) => it.previous > ignoredUntilSeq);
    return gaps
      .map((it) => this.#describeGap(it, seq))
      .filter(Boolean)
      .join("; ");
  }

  /**
   * Look for newer messages under sequence numbers that the consumer has passed.
   *
   * @param {Api} api
   * @param {{seq: number, storedNs: bigint}} suspected
   */
  async #checkTail(api, { seq, storedNs }) {
    if (toMs(storedNs) < this.#tailReportedAtMs) return "";
    const state = await api.streamState();
    const start = { deliver_policy: "by_start_time", opt_start_time: new Date(toMs(storedNs) + 1) };
    const found = [];
    for (const subject of this.#replica.group.filters()) {
      found.push(await api.find(subject, state.leader, { ...start, headers_only: true }));
    }
    // Some servers, such as 2.12.1, search too far by time if markers have left gaps.
    for (const name of this.#replica.options.selection.names) {
      const { events, previous } = await linkAfter(api, name, seq);
      if (previous) found.push(await firstAfter(api, events, previous - 1));
    }
    const isReused = found.some((it) => it && it.seq <= seq && it.timestampNanos > storedNs);
    if (state.lastSeq >= seq && !isReused) return "";
    this.#tailReportedAtMs = state.nowMs;
    return (
      "the stream lost acknowledged messages, and the consumer skips the new ones up to " +
      `sequence ${seq}`
    );
  }
}

/**
 * Return the link of the collection's first event after `seq`, or else of its marker.
 *
 * @param {Api} api
 * @param {string} collection
 * @param {number} seq
 */
async function linkAfter(api, collection, seq) {
  const marker = (await findPublication(api, toName(collection)))?.link ?? NO_LINK;
  const event = marker.previous > seq && (await firstAfter(api, marker.events, seq));
  return event ? linkOf(event, api.stream) : marker;
}
