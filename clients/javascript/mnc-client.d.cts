// The types of mnc-client.cjs, which is a bundle of the ES modules.

// @ts-ignore: nothing is loaded at run time, so CommonJS can share the types of an ES module
export * from "./mnc-client.mjs";
