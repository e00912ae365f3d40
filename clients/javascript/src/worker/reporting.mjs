// Stores a replica's report in its consumers. While all is well, this makes no request.

import { setTimeout as sleep } from "node:timers/promises";
import { REPORT_NOTE } from "./report.mjs";
import { now } from "./waiting.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Replica } from "./replica.mjs" */
/** @import { View } from "./report.mjs" */

/**
 * Pause after each write, because it goes through the Raft log of a NATS cluster.
 *
 * @param {Replica} replica
 */
export async function keepReporting(replica) {
  const { report, group, stopping: signal } = replica;
  for (;;) {
    await sleep(report.intervalMs, null, { signal });
    for (const [number, { state }] of replica.partitions.entries()) {
      if (!report.isDue(toView(replica, number, state), now())) continue;
      await group.retry((api) => write(replica, number, api)).catch(() => {}); // it is optional
      await sleep(report.intervalMs / 10, null, { signal });
    }
  }
}

/**
 * Examine a window that has just become complete.
 *
 * @param {Replica} replica
 * @param {number} number
 * @param {ConsumerState} state
 */
export function inheritReport({ partitions, report }, number, { metadata }) {
  const seqs = partitions[number].window.list().flatMap((it) => (it.failures ? it.seq : []));
  report.inherit(number, seqs, metadata[REPORT_NOTE] ?? "");
}

/**
 * Write a partition's last note, at a shutdown.
 *
 * @param {Replica} replica
 * @param {number} number
 * @param {ConsumerState} state
 * @param {Api} api
 */
export async function leaveReport(replica, number, state, api) {
  const { report } = replica;
  report.renew(number);
  if (report.isDue(toView(replica, number, state), now())) await write(replica, number, api);
}

/**
 * @param {Replica} replica
 * @param {number} number
 * @param {Api} api
 */
function write(replica, number, api) {
  return replica.group.consumers[number].note(api, REPORT_NOTE, (state) =>
    replica.report.takeNote(toView(replica, number, state), now()),
  );
}

/**
 * @param {Replica} replica
 * @param {number} number
 * @param {ConsumerState} state
 * @returns {View}
 */
function toView({ partitions, report }, number, state) {
  const { window, attempts } = partitions[number];
  const slow = attempts.slowCalls(report.slowMs).at(0);
  return {
    partition: number,
    note: state.metadata[REPORT_NOTE] ?? "",
    serverTime: state.serverTime,
    deliveries: state.consumerSeq,
    ackFloorSeq: state.acknowledgedSeq,
    unacknowledged: state.unacknowledged,
    pin: state.pin,
    ownDelivery: window.consumerSeq,
    ownPin: window.pin,
    held: window.mode === "complete" ? window.entries : null,
    slow: slow ? [slow.batch[0].seq, slow.batch.length] : null,
    barrier: window.list().find((it) => window.isBarrier(it))?.operation ?? "",
  };
}
