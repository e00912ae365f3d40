/**
 * Return a change with documents of its own, in a fraction of the time that decoding it again takes.
 *
 * @param {DeliveredChange} change
 * @param {Message} message
 */
export function copyChange(change: DeliveredChange, message: Message): DeliveredChange;
export function copyMessage(message: Message): Message;
import type { DeliveredChange } from "../change.mjs";
import { Message } from "../delivery.mjs";
