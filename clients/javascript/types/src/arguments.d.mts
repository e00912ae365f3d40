/**
 * Throw TypeError unless `options` is an object with only these `names`, and the last argument.
 *
 * @param {unknown} options
 * @param {string[]} names
 * @param {unknown[]} surplus The arguments after the options.
 */
export function checkOptions(options: unknown, names: string[], surplus: unknown[]): void;
