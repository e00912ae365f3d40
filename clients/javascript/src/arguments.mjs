// Rejects misplaced arguments, which JavaScript would ignore.

import { inspect } from "node:util";

/**
 * Throw TypeError unless `options` is an object with only these `names`, and the last argument.
 *
 * @param {unknown} options
 * @param {string[]} names
 * @param {unknown[]} surplus The arguments after the options.
 */
export function checkOptions(options, names, surplus) {
  const remedy = `use an object with ${names.join(", ")}`;
  if (typeof options !== "object" || !options || Array.isArray(options)) {
    throw new TypeError(`the options are ${inspect(options)}: ${remedy}`);
  }
  if (options instanceof AbortSignal || options instanceof Promise) {
    throw new TypeError(`the options are an instance of ${options.constructor.name}: ${remedy}`);
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name));
  if (unknown) throw new TypeError(`"${unknown}" is not an option: use ${names.join(", ")}`);
  if (surplus.some((argument) => argument !== undefined)) {
    throw new TypeError(`an argument follows the options: ${remedy}`);
  }
}
