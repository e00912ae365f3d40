/** @import { NatsConnection } from "../session.mjs" */
/** @import { Thrown } from "./calls.mjs" */
/** @import { Options } from "./options.mjs" */
/** @import { WorkerState } from "./state.mjs" */
/** The first error stops all partitions gracefully. */
export class Replica {
    /**
     * @param {NatsConnection} connection
     * @param {string} stream
     * @param {Options} options
     * @param {WorkerState} state
     */
    constructor(connection: NatsConnection, stream: string, options: Options, state: WorkerState);
    /** @type {Partition[]} */
    partitions: Partition[];
    stopping: AbortSignal;
    /** @type {LossWatch} */
    losses: LossWatch;
    options: Options;
    state: WorkerState;
    group: Group;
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
    resume(): void;
    updatePhase(): void;
    /** Call `schedule` once for all that happens in this turn of the event loop. */
    scheduleSoon(): void;
    /** Start as many calls as the windows and the concurrency allow, the oldest first. */
    schedule(): void;
    #private;
}
import { Partition } from "./partition.mjs";
import { LossWatch } from "./losses.mjs";
import type { Options } from "./options.mjs";
import type { WorkerState } from "./state.mjs";
import { Group } from "./group.mjs";
import type { NatsConnection } from "../session.mjs";
