/**
 * Return the result of an action that takes `signal`, or undefined if the signal has ended it.
 *
 * @template T
 * @param {AbortSignal} signal
 * @param {Promise<T>} action
 */
export function unless<T>(signal: AbortSignal, action: Promise<T>): Promise<T | undefined>;
export function now(): number;
export function after(delayMs: number, action: () => void): NodeJS.Timeout;
/** Wakes one task. If the task is busy, its next nap ends at once. */
export class Alarm {
    set(): void;
    /** Sleep until the alarm is set or the time is over, and then reset the alarm. */
    nap(atMostMs?: number): Promise<void>;
    #private;
}
