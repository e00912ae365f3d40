/** Checks the suspected losses of all partitions. A partition with one starts no handler. */
export class LossWatch {
    /** @param {Replica} replica */
    constructor(replica: Replica);
    /** Set it when a loss is suspected, and at a shutdown. */
    alarm: Alarm;
    /**
     * Throws what `onLost` throws. The next start then suspects that loss again.
     *
     * @param {Progress[]} partitions
     */
    run(partitions: Progress[]): Promise<void>;
    /**
     * Report if a replica has given back messages that the stream has removed meanwhile.
     *
     * @param {Message} oldest
     */
    checkReturned({ subject, seq }: Message): Promise<void>;
    /**
     * Throws what `onLost` throws.
     *
     * @param {string} problem
     */
    report(problem: string): Promise<void>;
    #private;
}
import { Alarm } from "./waiting.mjs";
import type { Progress } from "./progress.mjs";
import type { Message } from "../delivery.mjs";
import type { Replica } from "./replica.mjs";
