/**
 * Return the copy of `bson` that the driver `mongodb` uses, or else the application's. The driver
 * rejects the values of other major versions, and always loads the CommonJS build.
 *
 * A bundle that is an ES module can't `require` an external package, and needs `createRequire`.
 *
 * @returns {any}
 */
export function loadBson(): any;
