/** Decides which partitions one replica leaves or asks for. */
export class Sharing {
    /** @param {Replica} replica */
    constructor(replica: Replica);
    /**
     * Leave or ask for a partition whose state has just been read.
     *
     * @param {Partition} partition
     */
    balance(partition: Partition): Promise<void>;
    #private;
}
import type { Partition } from "./partition.mjs";
import type { Replica } from "./replica.mjs";
