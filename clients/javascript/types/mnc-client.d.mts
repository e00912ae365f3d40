export { followChanges } from "./src/changes.mjs";
export { decode } from "./src/decoding.mjs";
export { follow } from "./src/follower.mjs";
export { read } from "./src/large-payloads.mjs";
export { work } from "./src/worker.mjs";
export { ChangesLostError, DamagedPayloadError, HistoryIncompleteError, NoDocumentError, PermissionDeniedError } from "./src/errors.mjs";
export { toId, toKey, toToken } from "./src/names.mjs";
