/** Pass one to `work`, which keeps it up to date, and read it in a readiness probe. */
export class WorkerState {
    /**
     * A worker is `starting` until it has found the stream.
     *
     * @type {"starting" | "running" | "disconnected" | "stopped" | "failed"}
     */
    phase: "starting" | "running" | "disconnected" | "stopped" | "failed";
    /** @type {unknown} Why the worker has `failed`. */
    error: unknown;
    /** How many attempts have failed on this replica since the last one succeeded. */
    failures: number;
    /** How often this replica has noticed missed changes. */
    losses: number;
    /** Whether this replica handles changes, or is prepared to. */
    get isReady(): boolean;
}
