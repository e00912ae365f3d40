/** @import { Api } from "../session.mjs" */
/** @import { Group } from "./group.mjs" */
/**
 * Wait until it is this partition's turn at the event `seq`. Returns false unless `isHeld`.
 *
 * @param {Api} api
 * @param {Group} group
 * @param {number} number
 * @param {number} seq
 * @param {() => boolean} isHeld
 */
export function passBarrier(api: Api, group: Group, number: number, seq: number, isHeld: () => boolean): Promise<boolean>;
import type { Api } from "../session.mjs";
import type { Group } from "./group.mjs";
