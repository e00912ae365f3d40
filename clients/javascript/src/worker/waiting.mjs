// The clock, timers, and waiting for the first of two things.

/** Node would fire a longer timer at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;

export const now = () => performance.now();

/**
 * Call `action` once `now()` has advanced by `delayMs`. Node's timers can be a little early.
 *
 * @param {number} delayMs
 * @param {() => void} action
 */
export const after = (delayMs, action) => setTimeout(action, Math.min(delayMs + 2, MAX_TIMER_MS));

/**
 * Return the result of an action that takes `signal`, or undefined if the signal has ended it.
 *
 * @template T
 * @param {AbortSignal} signal
 * @param {Promise<T>} action
 */
export async function unless(signal, action) {
  try {
    return await action;
  } catch (/** @type {any} */ error) {
    if (signal.aborted && [error, error?.cause].includes(signal.reason)) return undefined;
    throw error;
  }
}

/** Wakes one task. If the task is busy, its next nap ends at once. */
export class Alarm {
  #isSet = false;
  /** @type {((value?: unknown) => void) | undefined} */
  #wake;

  set() {
    this.#isSet = true;
    this.#wake?.();
    this.#wake = undefined;
  }

  /** Sleep until the alarm is set or the time is over, and then reset the alarm. */
  async nap(atMostMs = Infinity) {
    if (!this.#isSet) {
      const timer = after(atMostMs, () => this.set());
      await new Promise((wake) => (this.#wake = wake));
      clearTimeout(timer);
    }
    this.#isSet = false;
  }
}
