// Lets a bundler include the optional packages. This file is CommonJS, because only a `require`
// within `try` is synchronous, may fail, and is understood by bundlers and by Jest.

// Rollup without its CommonJS plugin takes this file for an ES module that exports nothing.
if (typeof exports === "object") {
  /** @type {(name: "mongodb" | "bson") => any} */
  exports.requireOptional = (name) => {
    try {
      // @ts-ignore: the packages are optional
      return name === "mongodb" ? require("mongodb") : require("bson");
    } catch {
      return undefined;
    }
  };
}
