// Polls the instance's state every two seconds, and renders it. Names and ids are untrusted input, so
// they are only ever set as `textContent`.

import { byId, setUpActions, showActions } from "./actions.js";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 5000;
const ROWS = 50;
const EVENTS = 20;
const WORKER_LEVELS = { stuck: "error", "not running": "warning", unknown: "warning" };

const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const rates = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const times = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

let wantedRows = ROWS;
let order = ""; // "rate", "lag", or the worst problems first
let lastEvent = 0;
let answeredAt = Date.now();
let failures = 0;
let timer;
let request;

// --- text ----------------------------------------------------------------------------------------

function count(number, noun) {
  return `${numbers.format(number)} ${noun}${number === 1 ? "" : "s"}`;
}

function duration(seconds) {
  if (seconds === null) return "–";
  if (seconds === 0) return "caught up";
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${numbers.format(seconds)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(bytes || 1) / 10), units.length - 1);
  return `${numbers.format(bytes / 1024 ** power)} ${units[power]}`;
}

function verdict({ levels, paused, troubles, total }) {
  const worst = troubles[0]?.level ?? "well";
  // Only a problem's own remedy can say whether the pending changes are safe or lost.
  if (levels.error)
    return ["error", `${numbers.format(levels.error)} of ${count(total, "collection")} can't publish`, ""];
  if (worst === "error") return ["error", "This instance isn't ready", ""];
  if (troubles[0]?.severity === "critical") return ["error", "Needs attention now", ""];
  if (worst === "warning") return ["warning", "Running with warnings", ""];
  if (levels.starting) return ["starting", `${count(levels.starting, "collection")} starting`, ""];
  const rest = paused ? `${numbers.format(paused)} of them paused` : "no problems";
  return ["well", "Healthy", `${count(total, "collection")}, ${rest}.`];
}

// --- rendering -----------------------------------------------------------------------------------

function showHealth([level, text, summary], troubles, title = text) {
  byId("health").dataset.level = level;
  setTexts(document, { "#verdict": text, "#summary": summary });
  document.title = `${title} – mnc`;
  const shown = troubles.filter((trouble) => trouble.level !== "starting");
  const focused = [...document.querySelectorAll(".runbook")].indexOf(document.activeElement);
  byId("troubles").replaceChildren(...shown.map(troubleItem));
  document.querySelectorAll(".runbook")[focused]?.focus({ preventScroll: true });
}

function troubleItem({ level, severity, code, runbook, problem, remedy, state, collections, others }) {
  const names = collections.join(", ") + (others ? ` and ${numbers.format(others)} more` : "");
  // `state` completes a sentence about one collection, such as "is stopped".
  const who = collections.length === 1 ? `${names} ${state}` : names;
  const item = copyOf("trouble", { ".who": who, ".problem": problem, ".code": code ?? "" });
  item.dataset.level = severity === "critical" ? "error" : level;
  item.querySelector(".remedy").append(...remedy.split("`").map(codeIfOdd));
  const link = item.querySelector(".runbook");
  if (runbook?.startsWith("docs/")) link.href = runbook;
  else link.remove();
  return item;
}

// Commands in a remedy are enclosed in backticks.
function codeIfOdd(text, index) {
  if (index % 2 === 0) return text;
  return Object.assign(document.createElement("code"), { textContent: text });
}

function showInstances({ instance, members }) {
  const here = members.find((member) => member.is_here);
  const facts = [here?.name ?? "single instance", `stream ${instance.stream}`, `version ${instance.version}`];
  setTexts(document, { "#facts": facts.filter(Boolean).join(" · ") });
  byId("cluster").hidden = !members.length;
  byId("members").replaceChildren(...members.map(memberItem));
}

function memberItem(member) {
  const facts = [
    member.is_here && "this instance",
    member.leads && "leader",
    !member.votes && "spare",
    count(member.collections, "collection"),
    member.silent_since && `not responding since ${times.format(new Date(member.silent_since))}`,
  ];
  const item = copyOf("member", { strong: member.name, span: facts.filter(Boolean).join(", ") });
  item.dataset.level = member.silent_since ? "error" : "well";
  return item;
}

function showStreams({ streams = [] }) {
  byId("streams").hidden = !streams.length;
  byId("usage").replaceChildren(...streams.map(streamItem));
}

function showWorkers({ streams = [] }) {
  const items = streams.flatMap(({ stream, workers = [] }) =>
    workers.map((worker) => workerRow(worker, streams.length > 1 && stream)),
  );
  const omitted = streams.map(omittedWorkers).filter(Boolean).join(" ");
  byId("workers").hidden = !items.length && !omitted;
  byId("backlogs").replaceChildren(...items);
  setTexts(document, { "#more-workers": omitted });
}

function workerRow(worker, stream) {
  const { name, kind, collections, partitions, state, backlog, oldest_change_age_s, time_left_s, diagnosis } = worker;
  const facts = [collections.join(", "), partitions > 1 && count(partitions, "partition"), stream && `stream ${stream}`];
  const row = copyOf("worker", {
    ".name": name,
    ".owner": facts.filter(Boolean).join(" · "),
    ".state": state,
    ".note": diagnosis ?? "",
    ".backlog": state === "unknown" && !backlog ? duration(null) : numbers.format(backlog),
    ".oldest": duration(oldest_change_age_s),
    ".expiry": timeLeft(time_left_s),
  });
  const mayRest = kind === "consumer" && state === "not running" && !diagnosis; // such as a nightly job
  row.dataset.level = mayRest ? "busy" : (WORKER_LEVELS[state] ?? (diagnosis ? "warning" : "well"));
  return row;
}

function omittedWorkers({ stream, durable_consumers = 0, workers = [] }) {
  if (durable_consumers === null) return `The consumers of ${stream} can't be listed.`;
  const rest = workers.reduce((left, { partitions }) => left - partitions, durable_consumers);
  return rest > 0 && `And ${count(rest, "more consumer")} of ${stream}; mnc workers lists them all.`;
}

function timeLeft(seconds) {
  return seconds === 0 ? "0 s" : duration(seconds);
}

function showTotals({ per_s, oplog, more_troubles }) {
  const { window_s = null, is_untruncated, discovery_time_left_s = null } = oplog ?? {};
  const facts = [
    `${rates.format(per_s).toLowerCase()} events/s in total`,
    is_untruncated && "the oplog has not been truncated yet",
    window_s !== null && `oplog window ${timeLeft(window_s)}`,
    discovery_time_left_s !== null && `time left for discovery: ${timeLeft(discovery_time_left_s)}`,
  ];
  setTexts(document, {
    "#totals": facts.filter(Boolean).join(" · "),
    "#more-troubles": more_troubles ? `And ${count(more_troubles, "more problem")}; /status lists them all.` : "",
  });
}

function streamItem({ stream, bytes, payload_bytes, oldest_event_age_s, full_in_s, replicas, subjects }) {
  const facts = [
    size(bytes) + (payload_bytes ? `, including ${size(payload_bytes)} of large payloads` : ""),
    oldest_event_age_s === null ? "no events" : `oldest event ${duration(oldest_event_age_s || 0.001)}`,
    forecast(full_in_s),
    count(replicas, "replica"),
    ...(subjects === undefined ? [] : [count(subjects, "subject")]),
  ];
  return copyOf("member", { strong: stream, span: facts.join(" · ") });
}

function forecast(seconds) {
  if (seconds === null) return "won't fill up at the current rate";
  return seconds ? `full in ${duration(seconds)} at the current rate` : "full";
}

const rows = new Map();

function showCollections({ collections, matching, total }) {
  const left = new Set(rows.keys());
  collections.forEach((status, index) => {
    const { collection: name } = status;
    if (!rows.has(name)) rows.set(name, copyOf("row"));
    left.delete(name);
    const row = rows.get(name);
    fillRow(row, status);
    // Rows stay in place where possible, so that they keep the keyboard's focus.
    const there = byId("rows").children[index];
    if (there !== row) byId("rows").insertBefore(row, there ?? null);
  });
  for (const name of left) {
    rows.get(name).remove();
    rows.delete(name);
  }
  const all = numbers.format(total);
  setTexts(document, { "#found": matching === total ? all : `${numbers.format(matching)} of ${all}` });
  byId("more").hidden = matching <= collections.length;
}

// The fields are those of `/status`, with `level` and `problem`; some may be missing.
function fillRow(row, status) {
  const { collection: name, level, state, owner, lag_s = null, oplog_time_left_s = null } = status;
  const { dead_letters, snapshot, rewind, problem, recent, troubles } = status;
  const at = (selector) => row.querySelector(selector);
  row.dataset.level = level;
  const notes = [
    problem,
    snapshot && snapshotText(snapshot),
    rewind && `${count(rewind.events, "event")} so far`,
    dead_letters && count(dead_letters, "dead letter"),
  ];
  setTexts(row, {
    ".name": name,
    ".note": notes.filter(Boolean).join(", "),
    ".filters": filtersText(status),
    ".owner": owner ? `on ${owner}` : "",
    ".state span": stateText(state, level, troubles),
    ".rate": recent ? `${rates.format(recent.per_s).toLowerCase()}/s` : "",
    ".lag": duration(lag_s),
    ".left": oplog_time_left_s === null ? "" : timeLeft(oplog_time_left_s),
  });
  const progress = at("progress");
  progress.hidden = !snapshot;
  if (snapshot) {
    progress.max = Math.max(snapshot.estimated, snapshot.documents, 1);
    progress.value = snapshot.documents;
    progress.setAttribute("aria-label", `Snapshot of ${name}`);
  }
  const path = chart(recent?.counts ?? []);
  if (at("path").getAttribute("d") !== path) at("path").setAttribute("d", path);
  at(".actions button").setAttribute("aria-label", `Actions for ${name}`);
}

function filtersText({ filters = {}, events_dropped_by_query = 0 }) {
  const dropped = (setting) => (setting === "MONGO_QUERY" ? `, ${count(events_dropped_by_query, "event")} dropped` : "");
  return Object.entries(filters)
    .map(([setting, value]) => `${setting}=${value}${dropped(setting)}`)
    .join("\n");
}

// The state is "capturing" for as long as the change stream is open, even if nothing can be published.
function stateText(state, level, troubles) {
  if (troubles.some(({ code }) => code === "collection_missing")) return "not found";
  return state === "capturing" && level === "error" ? "stalled" : state;
}

function snapshotText({ documents, estimated }) {
  return `${numbers.format(documents)} of ${numbers.format(Math.max(estimated, documents))}`;
}

function chart(counts) {
  const highest = Math.max(...counts, 1);
  const point = (value, index) =>
    `${((index * 120) / (counts.length - 1)).toFixed(1)} ${(23 - (22 * value) / highest).toFixed(1)}`;
  return counts.length ? `M${counts.map(point).join("L")}` : "";
}

function showEvents(events) {
  if (!events) return;
  const added = events.new.slice(-EVENTS).reverse();
  if (added.length) lastEvent = added[0].number;
  byId("stored").prepend(...added.map(eventItem));
  while (byId("stored").children.length > EVENTS) byId("stored").lastElementChild.remove();
  const quiet = byId("stored").children.length ? "" : "No events yet.";
  setTexts(document, { "#quiet": events.problem ?? quiet });
}

function eventItem({ stored_at_s, collection, operation, is_dead_letter, document_id, payload }) {
  const item = copyOf("event", {
    time: times.format(new Date(stored_at_s * 1000)),
    ".operation": operation,
    ".source": is_dead_letter ? `${collection}, dead letter` : collection,
    summary: document_id,
    pre: payload,
  });
  if (is_dead_letter) item.dataset.level = "warning";
  if (document_id === null) item.querySelector("details").remove();
  return item;
}

function copyOf(template, texts = {}) {
  const copy = byId(template).content.firstElementChild.cloneNode(true);
  setTexts(copy, texts);
  return copy;
}

// `texts` maps selectors to text. Unchanged text isn't set again, so that a screen reader doesn't repeat it.
function setTexts(parent, texts) {
  for (const [selector, text] of Object.entries(texts)) {
    const element = parent.querySelector(selector);
    if (element.textContent !== text) element.textContent = text;
  }
}

// --- polling-------------------------------------------------------------------------------------

async function poll() {
  clearTimeout(timer);
  request?.abort();
  const current = new AbortController();
  const { signal } = current;
  const isReplaced = () => signal.aborted && signal.reason !== "late"; // by a newer request
  request = current;
  const query = new URLSearchParams({ name: byId("name").value.trim(), rows: wantedRows, sort: order });
  if (byId("live").checked) query.set("after", lastEvent);
  const late = setTimeout(() => current.abort("late"), TIMEOUT_MS);
  try {
    const answer = await fetch(`page.json?${query}`, { signal });
    if (!answer.ok) throw new Error(answer.statusText);
    show(await answer.json());
  } catch {
    if (!isReplaced()) showUnreachable();
  } finally {
    clearTimeout(late);
  }
  if (!isReplaced() && !document.hidden) timer = setTimeout(poll, INTERVAL_MS);
}

function show(state) {
  failures = 0;
  answeredAt = Date.now();
  document.body.classList.remove("stale");
  showHealth(verdict(state), state.troubles);
  showInstances(state);
  showCollections(state);
  showTotals(state);
  showEvents(state.events);
  showStreams(state);
  showWorkers(state);
  showActions(state.is_signed_in, state.collections);
}

function showUnreachable() {
  failures += 1;
  if (failures < 2) return; // tolerate a single failed request
  document.body.classList.add("stale");
  const last = `The last response was at ${times.format(answeredAt)}.`;
  const summary = `${last} If the instance doesn't come back, check its log.`;
  showHealth(["error", "This instance is not responding", summary], [], "Not responding");
}

byId("name").addEventListener("input", () => {
  wantedRows = ROWS;
  poll();
});
byId("more").addEventListener("click", () => {
  wantedRows += ROWS;
  poll();
});
for (const button of document.querySelectorAll("thead button")) {
  button.addEventListener("click", () => {
    order = order === button.value ? "" : button.value;
    document.querySelector("[aria-sort]")?.removeAttribute("aria-sort");
    if (order) button.parentElement.setAttribute("aria-sort", "descending");
    poll();
  });
}
byId("live").addEventListener("change", poll);
document.addEventListener("visibilitychange", () => {
  if (document.hidden) clearTimeout(timer);
  else poll();
});
setUpActions(poll);
