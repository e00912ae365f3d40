// Writes a value as mnc would, for the changes that don't come from a stream.

import { types } from "node:util";
import { bson } from "./bson-types.mjs";
import { LargeInteger } from "./large-integers.mjs";

/**
 * Write relaxed Extended JSON, with all digits of a 64-bit integer.
 *
 * Like the driver, it writes a Map as a document, and calls `toBSON`, which Mongoose's documents have.
 *
 * @param {any} given
 * @returns {string}
 */
export function toJson(given) {
  const value = typeof given?.toBSON === "function" ? given.toBSON() : given;
  const isLong = value instanceof LargeInteger || value?._bsontype === "Long";
  if (typeof value === "bigint" || isLong) return String(value);
  if (typeof value === "number" && !Number.isFinite(value)) return `{"$numberDouble":"${value}"}`;
  if (!value || typeof value !== "object") return JSON.stringify(value ?? null);
  if (types.isDate(value)) return JSON.stringify({ $date: value });
  if (types.isUint8Array(value)) return toJson(new (bson().Binary)(value));
  if (value._bsontype || types.isRegExp(value)) return bson().EJSON.stringify(value);
  if (Array.isArray(value)) return `[${Array.from(value, toJson)}]`;
  const entries = types.isMap(value) ? [...value] : Object.entries(value);
  const fields = entries.filter(([, it]) => it !== undefined);
  return `{${fields.map(([name, it]) => `${JSON.stringify(String(name))}:${toJson(it)}`)}}`;
}
