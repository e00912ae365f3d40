/** @import { Api } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Replica } from "./replica.mjs" */
/** @import { View } from "./report.mjs" */
/**
 * Pause after each write, because it goes through the Raft log of a NATS cluster.
 *
 * @param {Replica} replica
 */
export function keepReporting(replica: Replica): Promise<void>;
/**
 * Examine a window that has just become complete.
 *
 * @param {Replica} replica
 * @param {number} number
 * @param {ConsumerState} state
 */
export function inheritReport({ partitions, report }: Replica, number: number, { metadata }: ConsumerState): void;
/**
 * Write a partition's last note, at a shutdown.
 *
 * @param {Replica} replica
 * @param {number} number
 * @param {ConsumerState} state
 * @param {Api} api
 */
export function leaveReport(replica: Replica, number: number, state: ConsumerState, api: Api): Promise<void>;
import type { Replica } from "./replica.mjs";
import type { ConsumerState } from "./consumer.mjs";
import type { Api } from "../session.mjs";
