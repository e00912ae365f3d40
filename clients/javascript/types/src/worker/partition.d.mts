/** One replica's side of one consumer. */
export class Partition {
    /**
     * @param {Replica} replica
     * @param {number} number
     * @param {ConsumerState} state
     * @param {Progress} progress
     */
    constructor(replica: Replica, number: number, state: ConsumerState, progress: Progress);
    consumer: import("./consumer.mjs").Consumer;
    state: ConsumerState;
    progress: Progress;
    window: Window;
    attempts: Attempts;
    /** Without a signal, because a shutdown still has to return the messages. */
    api: Api;
    wake(): void;
    /** Return after the replica has stopped, and this partition's changes are settled. */
    run(): Promise<void>;
    #private;
}
import type { ConsumerState } from "./consumer.mjs";
import type { Progress } from "./progress.mjs";
import { Window } from "./window.mjs";
import { Attempts } from "./attempts.mjs";
import type { Api } from "../session.mjs";
import type { Replica } from "./replica.mjs";
