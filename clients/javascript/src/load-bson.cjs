// Loads the optional package `bson`. This file is CommonJS, because only a `require` within `try` is
// synchronous, may fail, and is understood by bundlers and by Jest.

/**
 * Return the copy of `bson` that the driver `mongodb` uses, or else the application's. The driver
 * rejects the values of other major versions, and always loads the CommonJS build.
 *
 * @returns {any}
 */
module.exports = function loadBson() {
  try {
    // @ts-ignore: the package is optional
    const { BSON } = require("mongodb"); // exported since version 5
    return BSON?.EJSON ? BSON : require("node:module").createRequire(require.resolve("mongodb"))("bson");
  } catch {
    // The application has no driver.
  }
  try {
    // @ts-ignore: the package is optional
    return require("bson");
  } catch (cause) {
    throw new Error("a change's BSON fields need the package bson: npm install bson", { cause });
  }
};
