// What an application can find out about its replica of a worker.

/** Pass one to `work`, which keeps it up to date, and read it in a readiness probe. */
export class WorkerState {
  /**
   * A worker is `starting` until it has found the stream.
   *
   * @type {"starting" | "running" | "disconnected" | "stopped" | "failed"}
   */
  phase = "starting";
  /** @type {unknown} Why the worker has `failed`. */
  error;
  /** How many attempts have failed on this replica since the last one succeeded. */
  failures = 0;
  /** How often this replica has noticed missed changes. */
  losses = 0;

  /** Whether this replica handles changes, or is prepared to. */
  get isReady() {
    return this.phase === "running";
  }
}
