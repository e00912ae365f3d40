// Turns numbers, times and requests into text. All times are in the browser's time zone.

export const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
export const rates = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

const ISO_TIME = /\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|\+00:00)/g;
const UNITS = { snapshot: "document", rewind: "change" };

export function count(number, noun) {
  return `${numbers.format(number)} ${noun}${number === 1 ? "" : "s"}`;
}

export function duration(seconds) {
  if (seconds === null) return "–";
  if (seconds === 0) return "caught up";
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${numbers.format(seconds)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(bytes || 1) / 10), units.length - 1);
  return `${numbers.format(bytes / 1024 ** power)} ${units[power]}`;
}

// Returns a local time such as "2026-03-02T10:14:07". `time` is anything that `new Date` takes.
export function localTime(time) {
  const date = new Date(time);
  return new Date(date - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

export function timeOfDay(time) {
  return localTime(time).slice(11);
}

// Returns a date such as "2026-03-02", or "" for today.
export function earlierDate(time) {
  const date = localTime(time).slice(0, 10);
  return localTime(Date.now()).startsWith(date) ? "" : date;
}

export function recentTime(time) {
  return `${earlierDate(time)} ${timeOfDay(time)}`.trim();
}

// The times keep their format, such as "2026-03-02T10:14:07+01:00", so that `mnc rewind` accepts them.
export function withLocalTimes(message) {
  return message.replace(ISO_TIME, (time) => (Date.parse(time) ? localTime(time) + offsetAt(time) : time));
}

function offsetAt(time) {
  const minutes = -new Date(time).getTimezoneOffset();
  const digits = (number) => String(Math.trunc(Math.abs(number))).padStart(2, "0");
  return `${minutes < 0 ? "-" : "+"}${digits(minutes / 60)}:${digits(minutes % 60)}`;
}

// A collection that can't publish is "capturing" while its change stream is open, and otherwise
// alternates between "restarting" and "starting". None of these words says that it is stuck.
export function stateText({ state, level, troubles }) {
  if (troubles.some(({ code }) => code === "collection_missing")) return "not found";
  return level === "error" && ["capturing", "starting", "restarting"].includes(state) ? "stalled" : state;
}

// Returns a line for each request, such as "snapshot cancelled at 09:14:07 (16,000 documents)".
export function requestLines({ requests = [], snapshot }) {
  return requests.map(({ action, state, count: done = null, ended_at, error }) => {
    const total = state === "running" && action === "snapshot" ? snapshot?.estimated : 0;
    const unit = UNITS[action] ?? "event";
    const amount = total > done ? `${numbers.format(done)} of ${count(total, unit)}` : count(done, unit);
    const outcome = `${action} ${state}${ended_at ? ` at ${recentTime(ended_at)}` : ""}`;
    return [done === null ? outcome : `${outcome} (${amount})`, error].filter(Boolean).join(": ");
  });
}
