// The public types. Edit this list by hand: JSDoc can't re-export a type.
//
// The generated declarations have a folder of their own, because TypeScript ignores a source file
// that has declarations beside it.

export * from "./types/mnc-client.mjs";
export type {
  Bson,
  Change,
  ChangeBase,
  ChangeDetails,
  DeliveredChange,
  DocumentIdentity,
  NoDocument,
  NoIdentity,
  Unreadable,
} from "./types/src/change.mjs";
export type { PartitionOptions, StartOptions } from "./types/src/follower.mjs";
export type { Id } from "./types/src/names.mjs";
export type { NatsConnection, RequestOptions } from "./types/src/session.mjs";
export type { MakeChangeOptions } from "./types/src/testing.mjs";
export type { BatchOptions, WorkOptions } from "./types/src/worker/options.mjs";
export type { Operation } from "./types/src/worker/selection.mjs";
