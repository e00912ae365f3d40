// Reads which changes `mnc workers skip` has listed in the note `mnc.skip`. Pure.
//
// The command also terminates the delivered ones. But a replica only notices that at the ack floor,
// and a change that hasn't been delivered can't be terminated.
//
// The note has the consumer's creation time, a Unix time in seconds by which all its changes were
// stored, and their sequence numbers. The two times keep the note from applying to a recreated
// consumer, or to sequence numbers that a restored stream reuses.

import { toMs } from "../delivery.mjs";

/** @import { Message } from "../delivery.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */

/**
 * Return a test for the changes to acknowledge without a call.
 *
 * @param {ConsumerState} state
 * @returns {(message: Message) => boolean}
 */
export function readSkips(state) {
  const [created, untilS, ...listed] = (state.metadata["mnc.skip"] ?? "").split(" ");
  const seqs = new Set(created === state.created ? listed.map(Number) : []);
  return (it) => seqs.has(it.seq) && toMs(it.timestampNanos) < 1000 * Number(untilS);
}
