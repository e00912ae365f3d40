export { followChanges } from "./src/changes.mjs";
export { decode } from "./src/decoding.mjs";
export { follow } from "./src/follower.mjs";
export { read } from "./src/large-payloads.mjs";
export { makeChange } from "./src/testing.mjs";
export { WorkerState } from "./src/worker/state.mjs";
export { work } from "./src/worker/work.mjs";
export { ChangesLostError, DamagedPayloadError, HistoryIncompleteError, NoDocumentError, PermissionDeniedError } from "./src/errors.mjs";
export { toId, toKey, toToken } from "./src/names.mjs";
