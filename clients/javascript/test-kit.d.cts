// The types of test-kit.cjs. Edit them by hand.

export interface StartMncOptions {
  /** The settings file; `mnc.toml` by default. */
  config?: string;
  /** Create the collections with the pre- and post-images that the settings need. By default, that is left to the application, as in production. */
  images?: boolean;
}

export interface WaitOptions {
  /** Don't wait for workers and consumers. */
  streamOnly?: boolean;
  /** 30,000 by default. */
  timeoutMs?: number;
}

/** A running connector with its servers. */
export interface Mnc {
  readonly mongoUri: string;
  readonly natsUrl: string;
  readonly httpUrl: string;
  readonly stream: string;
  /** The variables with which other `mnc` commands reach these servers. */
  readonly env: Readonly<Record<string, string>>;
  /** Wait until the named workers, by default all, have handled every change so far, and every change that their handlers make meanwhile. After the timeout, the error says who is behind and why. */
  wait(...workers: string[] | [...string[], WaitOptions]): Promise<void>;
  /** Delete all documents, events and consumers. Collections keep their indexes and options. Stop the workers first. Ends the waits that are still running. Rejects after the reset if an earlier call was never awaited. */
  reset(): Promise<void>;
  /** Stop the connector and the servers, and remove their data. Then rejects if an earlier call was never awaited. */
  stop(): Promise<void>;
}

/** Run the connector on its own MongoDB and NATS. Rejects if the command `mnc` is missing or fails. */
export function startMnc(options?: StartMncOptions): Promise<Mnc>;
