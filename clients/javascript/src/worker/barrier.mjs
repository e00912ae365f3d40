// Orders an event of the whole collection, such as a drop, with all partitions.
//
// The event reaches every partition's consumer. Partition 0 handles it once the others have
// finished their earlier changes, and they acknowledge their copies only after that.
//
// The partitions see each other's ack floors. A failing change keeps the floor from reaching a
// snapshot's boundary, so its partition leaves a note instead: partition 0 when it has acknowledged
// the boundary, and any other when it is ready for a begin.
//
// A snapshot's end may wait for a failing change in any partition. A second note, `mnc.passing`,
// then says that a partition lets later changes pass. The failing partition writes it, partition 0
// follows that one, and the others follow partition 0. The others write their note before they
// check the reason, and keep it until those calls have ended. Partition 0 removes its own note
// before it reads theirs, and handles the end only if none is left. So one of the two sides always
// sees the other.

import { setTimeout as sleep } from "node:timers/promises";
import { firstAfter } from "./group.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Entry } from "./entry.mjs" */
/** @import { Group } from "./group.mjs" */
/** @import { Window } from "./window.mjs" */

export const BOUNDARY_NOTE = "mnc.boundary";
const PASSING_NOTE = "mnc.passing";

/**
 * Say whether the ack floor can't show the other partitions that this one is at `entry`.
 *
 * @param {Window} window
 * @param {Entry} entry
 */
export const needsNote = (window, { isShared, boundary, seq }) =>
  isShared && boundary !== "" && window.list().some((it) => it.seq < seq);

/** One partition's wait at an event. */
export class Barrier {
  #busyAtSeq = -1;
  #awaited;
  #entry;
  #group;
  #number;
  #resume;
  #wantsNote;
  #window;

  /**
   * @param {Group} group
   * @param {number} number
   * @param {Window} window
   * @param {Entry} entry
   * @param {() => void} resume Is called when later changes may start.
   */
  constructor(group, number, window, entry, resume) {
    this.#awaited = number ? [0] : [...group.consumers.keys()].slice(1);
    this.#entry = entry;
    this.#group = group;
    this.#number = number;
    this.#resume = resume;
    this.#wantsNote = window.isOvertaken(entry);
    this.#window = window;
  }

  /**
   * Wait for this partition's turn. Returns null if the window loses the event.
   *
   * @param {Api} api
   * @returns {Promise<"handle" | "acknowledge" | null>}
   */
  async wait(api) {
    const isEnd = this.#entry.boundary === "snapshotEnd";
    for (let pauseMs = 40; ; pauseMs = Math.min(2 * pauseMs, 1000)) {
      const turn = await (isEnd ? this.#lookAtEnd(api) : this.#look(api));
      if (!this.#window.holds(this.#entry) || this.#window.mode !== "complete") return null;
      if (turn) return turn;
      await sleep(pauseMs, null, { signal: api.signal });
    }
  }

  /** @param {Api} api */
  async #look(api) {
    if (await this.#firstAwaited(api)) return null;
    return this.#number ? "acknowledge" : "handle";
  }

  /** @param {Api} api */
  async #lookAtEnd(api) {
    const [window, end, { consumers }] = [this.#window, this.#entry, this.#group];
    const text = this.#wantsNote ? end.stamp : "";
    const isPermitted = await consumers[this.#number].note(api, PASSING_NOTE, () => text);
    const awaited = await this.#firstAwaited(api);
    if (this.#number && !awaited) return "acknowledge";
    const isHeldUp = window.waitsForFailure(end) || (!!awaited && this.#isPassing(awaited));
    end.isPassed = isHeldUp && isPermitted && text !== "";
    const isOvertaken = window.isOvertaken(end);
    this.#wantsNote = isHeldUp || (isOvertaken && this.#number > 0);
    if (end.isPassed) this.#resume();
    if (this.#number) return null;
    if (window.isSuperseded(end)) return "acknowledge";
    if (awaited || text || isOvertaken || !window.isFirst(end)) return null;
    for (const other of consumers.slice(1)) {
      if (this.#isPassing(await other.read(api))) return null;
    }
    return "handle";
  }

  /** @param {ConsumerState} state */
  #isPassing({ metadata, acknowledgedSeq }) {
    return metadata[PASSING_NOTE] === this.#entry.stamp && acknowledgedSeq < this.#entry.seq;
  }

  /**
   * Return the state of a partition that this one still waits for.
   *
   * @param {Api} api
   */
  async #firstAwaited(api) {
    while (this.#awaited.length) {
      const state = await this.#group.consumers[this.#awaited[0]].read(api);
      if (!(await this.#isReady(api, this.#awaited[0], state))) return state;
      this.#awaited.shift();
      this.#busyAtSeq = -1;
    }
    return null;
  }

  /**
   * @param {Api} api
   * @param {number} other
   * @param {ConsumerState} state
   */
  async #isReady(api, other, state) {
    const { seq, stamp } = this.#entry;
    if (state.acknowledgedSeq >= seq || (state.deliveredSeq > seq && !state.isPinned)) return true;
    if (state.metadata[BOUNDARY_NOTE] === stamp) return true;
    if (!other || state.deliveredSeq < seq) return false;
    if (state.unacknowledged === 1) return true;
    // The consumer doesn't say which messages are unacknowledged, only where they begin.
    if (state.acknowledgedSeq === this.#busyAtSeq) return false;
    const oldest = await firstAfter(api, this.#group.filters(other)[0], state.acknowledgedSeq);
    this.#busyAtSeq = state.acknowledgedSeq;
    return !oldest || oldest.seq > seq;
  }
}
