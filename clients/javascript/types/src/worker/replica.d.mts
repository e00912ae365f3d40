/** The first error stops all partitions gracefully. */
export class Replica {
    /**
     * @param {NatsConnection} connection
     * @param {string} stream
     * @param {Options} options
     * @param {WorkerState} state
     * @param {Group} [previous] The replica's last group, if it rejoins.
     */
    constructor(connection: NatsConnection, stream: string, options: Options, state: WorkerState, previous?: Group);
    /** @type {Partition[]} */
    partitions: Partition[];
    /** Known once there are partitions. */
    scheduler: Scheduler;
    report: Report;
    stopping: AbortSignal;
    /** @type {LossWatch} */
    losses: LossWatch;
    /** @type {Sharing} */
    sharing: Sharing;
    /** Whether another Replica is to continue once this one has stopped. */
    isRejoining: boolean;
    longestSuccessMs: number;
    /** The end of the last pause that was logged. */
    rateLimitLoggedUntilMs: number;
    options: Options;
    state: WorkerState;
    group: Group;
    policy: Policy;
    calls: Calls;
    ordering: Ordering;
    /** @param {AbortSignal} [signal] */
    run(signal?: AbortSignal): Promise<void>;
    /**
     * Make `run` wait for a job, which may end by throwing the reason of `stopping`.
     *
     * @param {Promise<unknown>} job
     */
    spawn(job: Promise<unknown>): void;
    /** @param {unknown} error */
    fail(error: unknown): void;
    /** Hand the changes over as at a shutdown, and then join the worker again. */
    rejoin(): void;
    resume(): void;
    updatePhase(): void;
    /** Call `schedule` once for all that happens in this turn of the event loop. */
    scheduleSoon(): void;
    /** Start the calls that are due. */
    schedule(): void;
    /**
     * Say whether to put a call off, because those before it have blocked the event loop.
     *
     * Otherwise 16 handlers that block for 0.3 seconds each would outlast the pin. As microtasks, all
     * calls would pass this check before the first handler blocks. So each call waits for an immediate
     * of its own, before which Node runs all microtasks of the previous call.
     */
    needsBreak(): Promise<boolean>;
    #private;
}
import { Partition } from "./partition.mjs";
import { Scheduler } from "./scheduler.mjs";
import { Report } from "./report.mjs";
import { LossWatch } from "./losses.mjs";
import { Sharing } from "./sharing.mjs";
import type { Options } from "./options.mjs";
import type { WorkerState } from "./state.mjs";
import { Group } from "./group.mjs";
import { Policy } from "./policy.mjs";
import { Calls } from "./calls.mjs";
import { Ordering } from "./ordering.mjs";
import type { NatsConnection } from "../session.mjs";
