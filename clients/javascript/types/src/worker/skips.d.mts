/** @import { Message } from "../delivery.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/**
 * Return a test for the changes to acknowledge without a call.
 *
 * @param {ConsumerState} state
 * @returns {(message: Message) => boolean}
 */
export function readSkips(state: ConsumerState): (message: Message) => boolean;
import type { ConsumerState } from "./consumer.mjs";
import type { Message } from "../delivery.mjs";
