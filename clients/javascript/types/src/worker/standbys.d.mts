/** The other replicas of one consumer, which show only as its waiting pulls. */
export class Standbys {
    /**
     * @param {Group} group
     * @param {Consumer} consumer
     */
    constructor(group: Group, consumer: Consumer);
    ownPulls: number;
    /** Ask the consumer, at most once a second. Waits while NATS is unavailable, until a shutdown. */
    areWaiting(): Promise<boolean>;
    /** @param {Api} api */
    count(api: Api): Promise<number>;
    /** Whether this replica *rests*: it doesn't pull, so that the others get the changes. */
    get haveTurn(): boolean;
    /** @param {number} restMs */
    giveTurn(restMs: number): void;
    /** Count a rest from now, because the others can't begin while this replica's calls run. */
    postponeTurn(): void;
    /**
     * End the rest if the others have gone.
     *
     * @param {ConsumerState} state
     */
    observe({ waitingPulls, consumerSeq }: ConsumerState): void;
    #private;
}
import type { Api } from "../session.mjs";
import type { ConsumerState } from "./consumer.mjs";
import type { Group } from "./group.mjs";
import type { Consumer } from "./consumer.mjs";
