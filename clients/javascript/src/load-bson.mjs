// Loads the optional package `bson`, from the application's bundle or from node_modules.

import * as nodeModule from "node:module";
import * as packages from "./optional-packages.cjs";

/**
 * Return the copy of `bson` that the driver `mongodb` uses, or else the application's. The driver
 * rejects the values of other major versions, and always loads the CommonJS build.
 *
 * A bundle that is an ES module can't `require` an external package, and needs `createRequire`.
 *
 * @returns {any}
 */
export function loadBson() {
  // The copies hide the names from bundlers. Rollup warns if it can't find `requireOptional`, and
  // webpack if it can't evaluate the argument of `createRequire`.
  const { requireOptional } = { ...packages };
  const { createRequire } = { ...nodeModule };
  const ofDriver = requireOptional?.("mongodb")?.BSON; // exported since version 5
  if (ofDriver?.EJSON) return ofDriver;
  try {
    return createRequire(createRequire(ownFile()).resolve("mongodb"))("bson");
  } catch {
    // The application has no driver.
  }
  try {
    return requireOptional?.("bson") ?? createRequire(ownFile())("bson");
  } catch (cause) {
    throw new Error("a change's BSON fields need the package bson: npm install bson", { cause });
  }
}

/** Return the path or URL of this code. In Jest, `import.meta.url` would be a syntax error. */
function ownFile() {
  const { prepareStackTrace, stackTraceLimit } = Error;
  try {
    Error.stackTraceLimit = 1;
    Error.prepareStackTrace = (_, [frame]) => frame.getFileName();
    return String(new Error().stack);
  } finally {
    Object.assign(Error, { prepareStackTrace, stackTraceLimit });
  }
}
